//! The client that the command-line tools use, for any server with the etcd v3 API. It finds an endpoint that responds
//! and has a leader, logs in, and renews its token. A failed read is retried at the next endpoint. A write is retried
//! only if it is known to have had no effect.

mod access;
mod arguments;
mod calls;
mod channel;
mod connect;
mod error;
mod explicit_flags;
mod hashes;
mod leader;
mod members;
mod readiness;
pub(crate) mod tls_failure;
mod trust;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::Response;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::net::login::{Token, with_token};
use crate::net::{HttpConnection, Target};
use crate::wire::RawCodec;
pub(crate) use access::AccessArguments;
pub(crate) use arguments::{ConnectionArguments, go_duration};
pub(crate) use calls::{NamedMessage, StreamedCall, UnaryCall};
pub(crate) use channel::ChannelOptions;
pub(crate) use error::{DEADLINE_EXCEEDED, Error, is_stale_token};
use error::{FailureKind, cause};
pub(crate) use hashes::{DataHash, FULL_SCAN_TIMEOUT, comparable_hashes, standby_hash};
pub(crate) use members::{MemberClients, MemberResponse, UrlScope};
pub(crate) use readiness::{NotReady, printable};
pub(crate) use trust::TrustPolicy;

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of attempts for a call that keeps failing with retryable errors.
const MAX_ATTEMPTS: usize = 100;
const MAX_LOGINS: usize = 3;

/// An etcd v3 client with endpoint failover. Clones share the connection.
#[derive(Clone)]
pub(crate) struct EtcdClient {
    settings: Arc<ClientSettings>,
    /// All endpoints as the user gave them, including malformed ones.
    given: Arc<[String]>,
    /// The valid endpoints, each with its parsed target.
    endpoints: Arc<[(String, Target)]>,
    /// The state that clones share. The lock is held only to read or replace a field.
    state: Arc<Mutex<State>>,
    /// The timeout for a whole call, including all connection attempts and retries.
    call_timeout: Option<Duration>,
}

pub(crate) struct ClientSettings {
    pub(crate) channel: ChannelOptions,
    pub(crate) identity: ClientIdentity,
    pub(crate) max_request_bytes: usize,
    pub(crate) max_response_bytes: usize,
}

/// How a client authenticates, apart from its TLS certificate.
pub(crate) enum ClientIdentity {
    Anonymous,
    User { name: String, password: String },
    Token(Token),
}

/// A connection to one endpoint, with the token from the login.
#[derive(Clone)]
pub(crate) struct ClientSession {
    pub(crate) channel: Channel,
    pub(crate) token: Option<Token>,
    /// The index of the connected endpoint in `EtcdClient::endpoints`.
    index: usize,
}

/// The responses of a streaming call.
pub(crate) struct ResponseStream<T> {
    first: Option<T>,
    rest: Streaming<Bytes>,
}

#[derive(Default)]
struct State {
    session: Option<ClientSession>,
    /// The result of the last login; the inner `None` means that no token is needed. The token is reused after a
    /// reconnect, because all members accept it and a new login needs a quorum.
    login: Option<Option<Token>>,
    /// The index of the endpoint that the next connection tries first, modulo the number of endpoints.
    first: usize,
    /// The latest failure of each endpoint, by index. A successful login at an endpoint removes its entry.
    failures: BTreeMap<usize, String>,
}

/// How a call is sent and retried.
#[derive(Clone, Copy)]
struct CallRules {
    is_repeatable: bool,
    /// Whether a member without a leader must reject the request, so that the client can try another endpoint.
    requires_leader: bool,
}

impl ClientSettings {
    /// Returns settings with the default message size limits of etcd's client.
    pub(crate) fn new(channel: ChannelOptions, identity: ClientIdentity) -> Self {
        Self { channel, identity, max_request_bytes: 2 << 20, max_response_bytes: i32::MAX as usize }
    }
}

impl EtcdClient {
    /// Creates a client without connecting, and without a call timeout. Malformed endpoints are skipped with a warning,
    /// as long as one endpoint is valid.
    pub(crate) fn new(settings: impl Into<Arc<ClientSettings>>, given: &[String]) -> Result<Self, Error> {
        let (settings, mut endpoints, mut malformed) = (settings.into(), Vec::new(), Vec::new());
        for endpoint in given {
            match settings.channel.target(endpoint) {
                Ok(target) => endpoints.push((endpoint.clone(), target)),
                Err(error) => malformed.push(error),
            }
        }
        if endpoints.is_empty() {
            return Err(malformed.into_iter().next().unwrap_or(Error::NoEndpoints));
        }
        for error in malformed {
            tracing::warn!("{error}");
        }
        Ok(Self {
            settings,
            given: given.into(),
            endpoints: endpoints.into(),
            state: Arc::default(),
            call_timeout: None,
        })
    }

    /// Returns a client for a single endpoint, with this client's settings and token. The endpoint need not be one of
    /// this client's endpoints.
    pub(crate) fn for_endpoint(&self, endpoint: &str) -> Result<Self, Error> {
        let client =
            Self::new(self.settings.clone(), &[endpoint.to_owned()])?.with_timeout(self.call_timeout);
        client.state.lock().login = self.state.lock().login.clone();
        Ok(client)
    }

    pub(crate) fn with_timeout(&self, call_timeout: Option<Duration>) -> Self {
        Self { call_timeout, ..self.clone() }
    }

    /// Returns all given endpoints. Malformed ones are included, so that a check of all endpoints reports them as
    /// failed.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.given.to_vec()
    }

    /// Returns the endpoint that currently receives the calls, or `None` if there is no connection.
    pub(crate) fn current_endpoint(&self) -> Option<String> {
        self.state.lock().session.as_ref().map(|session| self.endpoint_name(session.index))
    }

    pub(crate) fn settings(&self) -> &ClientSettings {
        &self.settings
    }

    /// Returns the user name of the login or, without a login, the client certificate's Common Name. Returns `None` for
    /// a token that the user supplied, because the token is not decoded.
    pub(crate) fn user(&self) -> Option<String> {
        match &self.settings.identity {
            ClientIdentity::User { name, .. } => Some(name.clone()),
            ClientIdentity::Anonymous => self.settings.channel.common_name(),
            ClientIdentity::Token(_) => None,
        }
    }

    /// Checks whether all endpoints use TLS.
    pub(crate) fn is_secure(&self) -> bool {
        self.endpoints.iter().all(|(_, target)| target.is_secure())
    }

    /// Returns the current session, or connects by trying each endpoint once. Unlike a call, it does not wait for a
    /// server to start.
    pub(crate) async fn connect(&self) -> Result<ClientSession, Error> {
        if let Some(session) = self.state.lock().session.clone() {
            return Ok(session);
        }
        let mut remaining = self.endpoints.len();
        loop {
            let found = self.first_reachable(|index| self.dial(index)).await;
            let (index, channel) = found.ok_or_else(|| Error::Unreachable(self.failures()))?;
            remaining -= 1;
            match self.log_in(index, channel).await {
                Err(status) if remaining > 0 && FailureKind::of(&status) == FailureKind::NoLeader => {}
                session => return Ok(session?),
            }
        }
    }

    /// Waits until an endpoint is reachable, and logs in there.
    pub(crate) async fn wait_for_login(&self) -> Result<(), Error> {
        self.retry_loop(CallRules { is_repeatable: true, requires_leader: false }, async |_session| Ok(()))
            .await
    }

    /// Drops the current connection, so that the next call tries the next endpoint first.
    pub(crate) fn switch_endpoint(&self) {
        let mut state = self.state.lock();
        if let Some(session) = state.session.take() {
            state.first = session.index + 1;
        }
    }

    /// Discards a token that a server has rejected, and switches to the next endpoint. The next call logs in again.
    pub(crate) fn drop_token(&self) {
        self.state.lock().login = None;
        self.switch_endpoint();
    }

    pub(crate) async fn call<C: UnaryCall>(&self, request: C) -> Result<C::Response, Error> {
        decode(self.unary(C::PATH, request.encode_to_vec().into(), C::IS_REPEATABLE).await?)
    }

    /// Opens a stream, and waits for its first response. `more` is called once per attempt, and produces the requests
    /// that follow `request`.
    pub(crate) async fn open<C: StreamedCall>(
        &self,
        request: C,
        more: impl Fn() -> BoxStream<'static, C>,
    ) -> Result<ResponseStream<C::Response>, Error> {
        let first = Bytes::from(request.encode_to_vec());
        let rules = self.rules(C::PATH, &first, true);
        let attempt = async |session: ClientSession| {
            let more = more().map(|request| Bytes::from(request.encode_to_vec()));
            let mut request = with_token(stream::iter([first.clone()]).chain(more), session.token.as_ref());
            if C::NEEDS_LEADER || rules.requires_leader {
                request = leader::require(request);
            }
            let path = PathAndQuery::from_static(C::PATH);
            let mut rest = self.ready(session).await?.streaming(request, path, RawCodec).await?.into_inner();
            Ok((rest.message().await?, rest))
        };
        let (first, rest) = self.retry_loop(rules, attempt).await?;
        Ok(ResponseStream { first: first.map(decode).transpose()?, rest })
    }

    /// Sends an HTTP GET for `path` to the endpoint that currently receives the calls.
    pub(crate) async fn get(&self, path: &str, max_bytes: usize) -> Result<Response<Bytes>, Error> {
        let fetch = async {
            let (endpoint, target) = &self.endpoints[self.connect().await?.index];
            let failed = |error| Error::Unreachable(format!("{endpoint} does not serve {path}: {error}"));
            let connection = HttpConnection::open(target, self.settings.channel.tls()).await;
            connection.map_err(failed)?.get(path, max_bytes).await.map_err(failed)
        };
        self.run_with_timeout(fetch).await
    }

    /// Runs `work`, such as reading a stream, under this client's call timeout.
    pub(crate) async fn run_with_timeout<T, E: From<Error>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let Some(call_timeout) = self.call_timeout else { return work.await };
        timeout(call_timeout, work).await.unwrap_or_else(|_elapsed| Err(self.abandon_call(None).into()))
    }

    /// Makes a unary call with an already encoded message. `path` is the RPC's gRPC path, and `is_repeatable` says
    /// whether the request may be sent again when the outcome of an attempt is unknown.
    pub(crate) async fn unary(
        &self,
        path: &'static str,
        message: Bytes,
        is_repeatable: bool,
    ) -> Result<Bytes, Error> {
        let (bytes, max) = (message.len(), self.settings.max_request_bytes);
        if bytes > max {
            let text = format!("trying to send message larger than max ({bytes} vs. {max})");
            return Err(Error::Refused(Status::resource_exhausted(text)));
        }
        let rules = self.rules(path, &message, is_repeatable);
        let attempt = async |session: ClientSession| {
            tracing::debug!(path, bytes, "sending a request");
            let request = with_token(message.clone(), session.token.as_ref());
            let request = if rules.requires_leader { leader::require(request) } else { request };
            let path = PathAndQuery::from_static(path);
            Ok(self.ready(session).await?.unary(request, path, RawCodec).await?.into_inner())
        };
        self.retry_loop(rules, attempt).await
    }

    /// Decides how a call is sent. A call requires a leader only if there are several endpoints. With a single
    /// endpoint, it waits there for an election, as with etcd's client.
    fn rules(&self, path: &str, message: &[u8], is_repeatable: bool) -> CallRules {
        CallRules {
            is_repeatable,
            requires_leader: self.has_multiple_endpoints() && !leader::is_local(path, message),
        }
    }

    fn has_multiple_endpoints(&self) -> bool {
        self.endpoints.len() > 1
    }

    async fn ready(&self, session: ClientSession) -> Result<Grpc<Channel>, Status> {
        let mut calls =
            Grpc::new(session.channel).max_decoding_message_size(self.settings.max_response_bytes);
        calls.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(calls)
    }

    /// Runs `attempt` until it succeeds, fails with an error that cannot be retried, or the call timeout expires.
    async fn retry_loop<T>(
        &self,
        CallRules { is_repeatable, requires_leader }: CallRules,
        attempt: impl AsyncFn(ClientSession) -> Result<T, Status>,
    ) -> Result<T, Error> {
        // The endpoint at which a write is in flight. On a timeout, the outcome of that write is reported as unknown.
        let mut pending_write_index = None;
        let retry_loop = async {
            let (mut failed, mut logins) = (0, 0);
            loop {
                let (index, status, is_repeatable) = match self.wait_for_session().await {
                    Ok(session) => {
                        let index = session.index;
                        pending_write_index = (!is_repeatable).then_some(index);
                        let result = match is_repeatable && requires_leader {
                            true => leader::abort_on_leader_loss(session.clone(), attempt(session)).await,
                            false => attempt(session).await,
                        };
                        match result {
                            Ok(result) => return Ok(result),
                            Err(status) => (index, status, is_repeatable),
                        }
                    }
                    Err((index, status)) => (index, status, true),
                };
                (pending_write_index, failed) = (None, failed + 1);
                let has_password = matches!(self.settings.identity, ClientIdentity::User { .. });
                match FailureKind::of(&status) {
                    FailureKind::StaleToken if has_password && logins < MAX_LOGINS => {
                        logins += 1;
                        self.drop_token();
                    }
                    FailureKind::NotSent => {}
                    FailureKind::NoLeader | FailureKind::Learner
                        if self.has_multiple_endpoints() && failed < MAX_ATTEMPTS => {}
                    FailureKind::Lost | FailureKind::Unavailable
                        if is_repeatable && failed < MAX_ATTEMPTS => {}
                    FailureKind::Lost if !is_repeatable => {
                        self.switch_endpoint();
                        return Err(Error::Lost {
                            endpoint: self.endpoint_name(index),
                            cause: cause(&status),
                        });
                    }
                    _ => return Err(Error::from(status)),
                }
                self.record_failure(index, format!("failed: {}", cause(&status)));
                self.switch_endpoint();
                sleep(RETRY_DELAY).await;
            }
        };
        let Some(call_timeout) = self.call_timeout else { return retry_loop.await };
        let result = timeout(call_timeout, retry_loop).await;
        result.unwrap_or_else(|_elapsed| Err(self.abandon_call(pending_write_index)))
    }

    fn abandon_call(&self, pending_write_index: Option<usize>) -> Error {
        let index = self.state.lock().session.as_ref().map(|session| session.index);
        self.switch_endpoint();
        Error::DeadlineExceeded(match (pending_write_index, index) {
            (Some(index), _) => {
                format!("{} did not respond: {}", self.endpoint_name(index), error::UNKNOWN_OUTCOME)
            }
            (None, Some(index)) => format!("{} did not respond", self.endpoint_name(index)),
            (None, None) => self.failures(),
        })
    }

    fn endpoint_name(&self, index: usize) -> String {
        self.endpoints[index].0.clone()
    }

    fn record_failure(&self, index: usize, failure: String) {
        tracing::debug!("{} {failure}", self.endpoint_name(index));
        self.state.lock().failures.insert(index, failure);
    }

    /// Describes each endpoint's latest failure, one per line. Lines after the first are indented, because they
    /// continue an error message.
    fn failures(&self) -> String {
        let failures = self.state.lock().failures.clone();
        let describe = |index| {
            format!(
                "{} {}",
                self.endpoint_name(index),
                failures.get(&index).map_or("did not respond", String::as_str)
            )
        };
        (0..self.endpoints.len()).map(describe).collect::<Vec<_>>().join("\n  ")
    }
}

impl<T: Message + Default> ResponseStream<T> {
    /// Returns the next response, or `None` at the end of the stream. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<T>, Error> {
        match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => self.rest.message().await?.map(decode).transpose(),
        }
    }
}

fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, Error> {
    T::decode(bytes).map_err(|error| Error::Refused(Status::internal(error.to_string())))
}
