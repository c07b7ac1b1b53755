//! Connections to the servers under load.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::uri::PathAndQuery;
use http_body_util::{BodyExt, Full};
use tonic::Status;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tower_service::Service;

use super::codec::RawCodec;
use crate::net::client::{self, AccessArguments, ChannelOptions, ClientIdentity};
use crate::net::login::{Token, log_in, with_token};
use crate::tools::terminal;
use crate::wire::{PREFIX_BYTES, put_prefix};

/// Why no connection could be made.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Settings(#[from] client::Error),
    #[error("cannot connect: {0}")]
    Connect(#[from] std::io::Error),
    #[error("cannot log in: {0}")]
    LogIn(#[from] Status),
}

/// The servers under load, and the way to reach them.
#[derive(Clone)]
pub struct LoadedServers {
    pub endpoints: Vec<String>,
    pub(super) channel: ChannelOptions,
    identity: Arc<ClientIdentity>,
    call_limit: Option<Duration>,
}

/// A client on one of the connections.
#[derive(Clone)]
pub struct Client {
    channel: Channel,
    /// Only after a login.
    token: Option<Token>,
    call_limit: Option<Duration>,
}

impl Client {
    /// Calls a method and drops the answer as it arrives. Keeping an answer of 300 MB would load the machine, and the
    /// measured server may run on the same one.
    ///
    /// # Errors
    /// The status of a failed call.
    pub async fn call_and_discard(&mut self, path: &'static str, message: &[u8]) -> Result<(), Status> {
        self.call(path, message, &mut |_| {}).await
    }

    async fn call(
        &mut self,
        path: &'static str,
        message: &[u8],
        take: &mut (dyn FnMut(&Bytes) + Send),
    ) -> Result<(), Status> {
        let Some(limit) = self.call_limit else { return self.exchange(path, message, take).await };
        let answered = tokio::time::timeout(limit, self.exchange(path, message, take)).await;
        answered.unwrap_or_else(|_elapsed| Err(Status::deadline_exceeded(client::DEADLINE_EXCEEDED)))
    }

    /// Passes each part of the answer to `take`, from its prefix on. That costs much less than tonic's client.
    async fn exchange(
        &mut self,
        path: &'static str,
        message: &[u8],
        take: &mut (dyn FnMut(&Bytes) + Send),
    ) -> Result<(), Status> {
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        put_prefix(u32::try_from(message.len()).expect("requests are small"), &mut framed);
        framed.put_slice(message);
        let mut request = http::Request::post(http::Uri::from_static(path))
            .version(http::Version::HTTP_2)
            .header(TE, HeaderValue::from_static("trailers"))
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .body(Body::new(Full::new(framed.freeze())))
            .expect("constant headers");
        if let Some(token) = self.token.as_ref().and_then(|token| token.to_str().ok()?.parse().ok()) {
            request.headers_mut().insert("token", token);
        }
        poll_fn(|context| self.channel.poll_ready(context)).await.map_err(unavailable)?;
        let (head, mut body) = self.channel.call(request).await.map_err(unavailable)?.into_parts();
        // An answer without a body has its status in the headers.
        let mut status = Status::from_header_map(&head.headers);
        let (mut prefix, mut bytes) = (Vec::new(), 0);
        while let Some(frame) = body.frame().await {
            let frame = frame?;
            if let Some(data) = frame.data_ref() {
                prefix.extend(data.iter().take(PREFIX_BYTES - prefix.len()));
                bytes += data.len();
                take(data);
            } else if let Some(trailers) = frame.trailers_ref() {
                status = Status::from_header_map(trailers);
            }
        }
        match status {
            Some(status) if status.code() == tonic::Code::Ok => {
                let error = || Status::internal("the answer is not one whole message");
                is_one_message(&prefix, bytes).then_some(()).ok_or_else(error)
            }
            Some(status) => Err(status),
            None => Err(Status::unknown("the answer has no status")),
        }
    }

    /// # Errors
    /// The status of a failed call.
    pub async fn unary(&mut self, path: &'static str, message: Bytes) -> Result<Bytes, Status> {
        let mut answer = Vec::new();
        self.call(path, &message, &mut |part| answer.extend_from_slice(part)).await?;
        Ok(Bytes::from(answer).slice(PREFIX_BYTES..))
    }

    /// # Errors
    /// The status of a failed call.
    pub async fn stream(
        &mut self,
        path: &'static str,
        messages: impl tokio_stream::Stream<Item = Bytes> + Send + 'static,
    ) -> Result<tonic::Streaming<Bytes>, Status> {
        let path = PathAndQuery::from_static(path);
        Ok(self
            .calls()
            .await?
            .streaming(with_token(messages, self.token.as_ref()), path, RawCodec)
            .await?
            .into_inner())
    }

    /// Tonic's client, ready for one call.
    async fn calls(&self) -> Result<Grpc<Channel>, Status> {
        let mut calls = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        calls.ready().await.map_err(unavailable)?;
        Ok(calls)
    }
}

/// Whether an answer is exactly one uncompressed message. `prefix` is its beginning, and `bytes` its length.
fn is_one_message(prefix: &[u8], bytes: usize) -> bool {
    match prefix.first_chunk::<PREFIX_BYTES>() {
        Some([0, length @ ..]) => u32::from_be_bytes(*length) as usize + PREFIX_BYTES == bytes,
        _ => false,
    }
}

fn unavailable(error: tonic::transport::Error) -> Status {
    Status::unavailable(error.to_string())
}

impl LoadedServers {
    pub(super) async fn of(access: &AccessArguments) -> Result<Self, Error> {
        Ok(Self {
            endpoints: access.servers().await?,
            channel: access.channel()?,
            identity: access.identity(terminal::ask_password)?.into(),
            call_limit: access.command_timeout.filter(|time| !time.is_zero()),
        })
    }

    pub(super) fn identity(&self) -> &ClientIdentity {
        &self.identity
    }

    /// Opens some connections, and shares them among `count` clients.
    ///
    /// # Errors
    /// When a server cannot be reached, or refuses the login.
    pub async fn share(&self, connections: usize, count: usize) -> Result<Vec<Client>, Error> {
        Ok(self.connect(connections.max(1)).await?.into_iter().cycle().take(count).collect())
    }

    /// Opens a connection for each of `count` clients. The servers are used in turn, with one login.
    ///
    /// # Errors
    /// When a server cannot be reached, or refuses the login.
    pub async fn connect(&self, count: usize) -> Result<Vec<Client>, Error> {
        let mut channels = Vec::new();
        for endpoint in self.endpoints.iter().cycle().take(count) {
            channels.push(self.channel.connect(&self.channel.target(endpoint)?).await?);
        }
        let token = match (self.identity(), channels.first()) {
            (ClientIdentity::User { name, password }, Some(first)) => log_in(first, name, password).await?,
            (ClientIdentity::Token(token), _) => Some(token.clone()),
            _ => None,
        };
        let client = |channel| Client { channel, token: token.clone(), call_limit: self.call_limit };
        Ok(channels.into_iter().map(client).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_one_whole_message() {
        for (prefix, bytes, is_whole) in [
            (&[0, 0, 0, 1, 2][..], 5 + 258, true),
            (&[0, 0, 0, 0, 0], 5, true),
            (&[0, 0, 0, 1, 2], 5 + 257, false),
            (&[0, 0, 0, 0, 0], 10, false),
            (&[1, 0, 0, 0, 7], 5 + 7, false),
            (&[0, 0], 2, false),
            (&[], 0, false),
        ] {
            assert_eq!(is_one_message(prefix, bytes), is_whole, "{prefix:?} {bytes}");
        }
    }
}
