//! A raw gRPC client that sends arbitrary headers and bytes, and never cancels a call unless the test requests it.

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::support::until::LIMIT;

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// A gRPC message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

#[derive(Clone, Debug)]
pub struct Call {
    pub path: &'static str,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
    /// Whether the client closes its side of the stream after the body.
    pub half_closes: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct RawResponse {
    pub http: u16,
    pub encoding: Option<String>,
    /// The response messages as received, without decompression, each with its compression flag.
    pub messages: Vec<(u8, Bytes)>,
    /// The gRPC status code and message, or `None` if the server reset the stream.
    pub status: Option<(i32, String)>,
}

impl Call {
    pub fn new(path: &'static str, body: Bytes) -> Self {
        Self { path, headers: Vec::new(), body, half_closes: true }
    }

    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    pub fn without_half_close(mut self) -> Self {
        self.half_closes = false;
        self
    }

    /// Sends the call on a new connection, and reads the response until the server closes the stream.
    pub async fn execute(&self, port: u16) -> RawResponse {
        let open = self.send(port).await;
        let result = tokio::time::timeout(LIMIT, open.read_response()).await;
        result.unwrap_or_else(|_elapsed| panic!("the server does not end the call: {self:?}"))
    }

    pub async fn send(&self, port: u16) -> OpenCall {
        let connection = TcpStream::connect(("127.0.0.1", port)).await.expect("the server listens");
        let (client, connection) = h2::client::handshake(connection).await.expect("the server speaks HTTP/2");
        let connection = tokio::spawn(async move { drop(connection.await) });
        let mut client: SendRequest<Bytes> = client.ready().await.expect("a new connection has room");
        let mut request = Request::post(format!("http://127.0.0.1:{port}{}", self.path))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(()).expect("a valid request");
        let (response, mut body) =
            client.send_request(request, self.half_closes && self.body.is_empty()).expect("sent");
        if !self.body.is_empty() {
            body.send_data(self.body.clone(), self.half_closes).expect("sent");
        }
        OpenCall { response, body, connection }
    }
}

/// A call that has been sent.
pub struct OpenCall {
    response: ResponseFuture,
    body: SendStream<Bytes>,
    connection: JoinHandle<()>,
}

impl OpenCall {
    /// Resets the stream, and waits until the reset has been sent.
    pub async fn cancel(mut self) {
        self.body.send_reset(Reason::CANCEL);
        drop(self.body);
        drop(self.response);
        self.connection.await.expect("the connection ends with its only call");
    }

    async fn read_response(self) -> RawResponse {
        let Self { response, body, .. } = self;
        let response = match response.await {
            Ok(response) => response,
            Err(error) => return RawResponse::default().reset(&error),
        };
        let (http, headers) = (response.status().as_u16(), response.headers().clone());
        let encoding = headers.get("grpc-encoding").map(|name| name.to_str().expect("valid text").to_owned());
        let mut result = RawResponse { http, encoding, status: status(&headers), ..RawResponse::default() };
        let read = result.read(&mut response.into_body()).await;
        // The request body is kept until the response has been read, because dropping it would cancel the call.
        drop(body);
        match read {
            Ok(()) => result,
            Err(error) => result.reset(&error),
        }
    }
}

impl RawResponse {
    fn reset(self, error: &h2::Error) -> Self {
        assert_eq!(error.reason(), Some(Reason::CANCEL), "{error}");
        self
    }

    async fn read(&mut self, stream: &mut RecvStream) -> Result<(), h2::Error> {
        let mut read = BytesMut::new();
        while let Some(data) = stream.data().await {
            let data = data?;
            stream.flow_control().release_capacity(data.len())?;
            read.extend_from_slice(&data);
            while let Some([compressed, length @ ..]) = read.first_chunk::<PREFIX_BYTES>().copied() {
                let end = PREFIX_BYTES + u32::from_be_bytes(length) as usize;
                if read.len() < end {
                    break;
                }
                self.messages.push((compressed, read.split_to(end).freeze().slice(PREFIX_BYTES..)));
            }
        }
        assert!(read.is_empty(), "half a message");
        if let Some(trailers) = stream.trailers().await? {
            self.status = status(&trailers);
        }
        Ok(())
    }
}

fn status(headers: &HeaderMap) -> Option<(i32, String)> {
    let status = tonic::Status::from_header_map(headers)?;
    Some((status.code().into(), status.message().to_owned()))
}

/// Encodes an uncompressed message with its gRPC prefix.
pub fn plain(message: &impl Message) -> Bytes {
    framed(0, &message.encode_to_vec())
}

pub fn framed(compressed: u8, message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    [&[compressed], &length[..], message].concat().into()
}
