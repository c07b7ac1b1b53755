//! Serves one connection, from its first byte to its last. A client may be silent before its first request, and between
//! requests. It is closed by its client, at the server's stop, when others need its slot or memory, or when the member
//! becomes absent.

use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::{CONNECTION, HOST, HeaderValue};
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::admission::{MAX_STREAM_WINDOW_BYTES, stream_window_bytes};
use super::body::ResponseBody;
use super::connection_limits::ConnectionSlot;
use super::dispatch::{Dispatcher, HttpScope, ListenerServices, ResponseFuture};
use super::end_signal::EndSignal;
use super::gateway::UpgradeTask;
use super::hang_up::ClientInput;
use super::http::text;
use super::listener::{ConnectionOptions, Security};
use super::protocol_detection::{self, DetectedProtocol, RewoundStream};
use super::unsent::ChargedBody;
use super::write_batching::{BatchedStream, Cork, FlushHandle, batch_writes};
use crate::api::rpc::Caller;
use crate::base::budget::Account;
use crate::base::memory;
use crate::base::recent_warnings::RecentWarnings;
use crate::net::tls::HandshakeError;
use crate::net::{DetachedSocket, Socket, Stream};

/// The total size of the headers of an HTTP/2 request.
const MAX_HEADER_BYTES: u32 = 256 << 10;
/// The number of headers of an HTTP/1 request. Go has no such limit, but hyper allocates room for all of them per
/// request.
const MAX_HEADERS: usize = 1000;
/// Flow control: bytes that a client may send ahead on a connection. The window is larger than the unread requests
/// that a connection may have. Otherwise those that wait would block those that are admitted.
/// If too many small frames wait to be read, h2 closes the connection. Each one counts as 256 bytes minus its size, and
/// the limit is half of this window. A stream may be full of lease renewals of 20 bytes. The minimum is large enough for
/// two such streams.
const CONNECTION_WINDOW_BYTES: RangeInclusive<usize> = 64 << 20..=1536 << 20;
const FRAME_BYTES: RangeInclusive<usize> = 16 << 10..=64 << 10;
/// Calls that a client may cancel before the server has accepted them. Above this limit, h2 closes the connection with
/// all its calls and watches. h2's default is 20. A client reaches that when its context is cancelled while many calls
/// are on their way.
const MAX_PENDING_CANCELLED_CALLS: usize = 16 << 10;
/// Frames for closed streams that a connection may receive in its lifetime. Above this limit, h2 closes it. Such frames
/// arrive whenever the server closes a stream on which the client still sends.
const MAX_LATE_FRAMES: usize = 1 << 20;
/// The same minimum as in Go's gRPC.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// When the member becomes absent, writes that are under way have this time to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A member with a bad certificate reconnects every second for as long as it runs, so the log names each host and reason
/// only now and then.
static REJECTED_PEERS: RecentWarnings<(Option<IpAddr>, String)> = RecentWarnings::new();

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The server's reasons to close a connection: its own stop, or another connection that needs the slot.
struct CloseSignal<'a> {
    stop: EndSignal,
    slot: &'a ConnectionSlot,
}

impl CloseSignal<'_> {
    async fn received(&mut self) {
        poll_fn(|context| {
            let has_occurred = self.slot.must_close() || self.stop.poll(context).is_ready();
            if has_occurred { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Does the TLS handshake if the listener has TLS. `None` if the client is rejected, or the connection must close
/// first.
async fn accept_tls(
    socket: Socket,
    security: Security,
    serves: ListenerServices,
    close_signal: &mut CloseSignal<'_>,
) -> Option<Stream> {
    let Some(tls) = security.tls else { return Some(Stream::Plain(socket)) };
    let remote = socket.remote();
    let accepted = tokio::select! {
        biased;
        accepted = tls.accept(socket, security.takes_plain) => accepted,
        () = close_signal.received() => return None,
    };
    let error = match accepted {
        Ok(stream) => return Some(stream),
        Err(error) => error,
    };
    let (host, remote) = (remote.map(|remote| remote.ip()), remote.map(tracing::field::display));
    if matches!(error, HandshakeError::Left)
        || serves.peer && !REJECTED_PEERS.admit((host, error.to_string()))
    {
        tracing::debug!(remote, %error, "rejected a connection");
    } else {
        tracing::warn!(remote, %error, "rejected a connection");
    }
    None
}

/// Serves a connection, and returns when it is closed.
///
/// # Errors
/// If the connection breaks, or the client speaks none of the server's protocols.
pub async fn serve(
    (socket, security): (DetachedSocket, Security),
    slot: &ConnectionSlot,
    (dispatcher, serves): (Arc<Dispatcher>, ListenerServices),
    options: ConnectionOptions,
    stopping: watch::Receiver<bool>,
) -> Result<(), BoxError> {
    let socket = socket.attach()?;
    socket.set_nodelay()?;
    slot.begin().await;
    let mut close_signal = CloseSignal { stop: EndSignal::new(stopping), slot };
    let Some(stream) = accept_tls(socket, security, serves, &mut close_signal).await else {
        return Ok(());
    };
    let caller = Arc::new(Caller::of(&stream));
    let Some((protocol, stream)) = detect_protocol(stream, &mut close_signal).await? else {
        return Ok(());
    };
    if protocol == DetectedProtocol::Member && serves.peer {
        slot.set_member();
        return Ok(dispatcher.members.receive_messages(stream.into_inner().into()).await?);
    }
    // A connection between members must not make its thread sleep. A snapshot to one member would then delay messages
    // to others.
    let stream = batch_writes(stream, serves.grpc);
    let _registered = dispatcher.connections.add(stream.1.disconnector());
    let is_client = serves.grpc || serves.http == HttpScope::All;
    let account = match is_client {
        true => Account::open(&dispatcher.budget, caller.to_string()),
        false => Account::internal().clone(),
    };
    let handler = move |request| dispatcher.clone().call(request, serves, &caller);
    let handler = (handler, &account);
    if protocol == DetectedProtocol::Http2 {
        // A whole snapshot arrives on one stream. With the window that clients get from a server with little memory, it
        // would wait for a round trip after every few values.
        let window_bytes =
            if serves.peer && !is_client { MAX_STREAM_WINDOW_BYTES } else { stream_window_bytes() };
        return serve_http2(stream, handler, (options, window_bytes), close_signal).await;
    }
    tokio::select! {
        biased;
        ended = serve_http1(stream, handler, close_signal) => ended,
        () = account.must_close() => Ok(()),
    }
}

/// Asks a connection to close when the member becomes absent, and returns when it must be cut.
pub(super) async fn drain_when_not_serving(mut not_serving: EndSignal, slot: &ConnectionSlot) {
    poll_fn(|context| not_serving.poll(context)).await;
    slot.request_close();
    tokio::time::sleep(DRAIN_TIMEOUT).await;
}

/// Waits for the client's first bytes, which tell the protocol. `None` if the connection must close before.
async fn detect_protocol<S: AsyncRead + Unpin>(
    stream: S,
    close_signal: &mut CloseSignal<'_>,
) -> io::Result<Option<(DetectedProtocol, RewoundStream<S>)>> {
    tokio::select! {
        biased;
        detected = protocol_detection::detect(stream) => detected.map(Some),
        () = close_signal.received() => Ok(None),
    }
}

/// Answers a request. The request gets the account, and the response is charged to it.
fn handle_request(
    account: &Account,
    mut request: Request<Incoming>,
    handler: &dyn Fn(Request<Incoming>) -> ResponseFuture,
) -> impl Future<Output = Result<Response<ChargedBody>, Infallible>> + use<> {
    let wrap = ChargedBody::wrapper(request.uri().path(), account);
    request.extensions_mut().insert(account.clone());
    handler(request).map(|response| Ok(response.map(wrap)))
}

async fn serve_http2<S: AsyncRead + AsyncWrite + Cork + Unpin>(
    (stream, output): (BatchedStream<S>, FlushHandle<S>),
    (handler, account): (impl Fn(Request<Incoming>) -> ResponseFuture, &Account),
    (options, window_bytes): (ConnectionOptions, usize),
    mut close_signal: CloseSignal<'_>,
) -> Result<(), BoxError> {
    let ConnectionOptions { max_concurrent_streams, keepalive_interval, keepalive_timeout } = options;
    let sends_pings = !keepalive_interval.is_zero() && !keepalive_timeout.is_zero();
    let service = service_fn(|request| handle_request(account, request, &handler));
    let clamp = |bytes: usize, range: RangeInclusive<usize>| bytes.clamp(*range.start(), *range.end()) as u32;
    let mut builder = http2::Builder::new(close_signal.slot.calls());
    builder
        .timer(TokioTimer::new())
        // gRPC responses have no date header.
        .auto_date_header(false)
        .max_concurrent_streams(max_concurrent_streams)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(window_bytes as u32)
        .initial_connection_window_size(clamp(memory::part(4, usize::MAX), CONNECTION_WINDOW_BYTES))
        .max_frame_size(clamp(window_bytes / 2, FRAME_BYTES))
        .max_pending_accept_reset_streams(MAX_PENDING_CANCELLED_CALLS)
        .max_local_error_reset_streams(MAX_LATE_FRAMES)
        .keep_alive_interval(sends_pings.then(|| keepalive_interval.max(MIN_KEEPALIVE_INTERVAL)))
        .keep_alive_timeout(keepalive_timeout);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    // The builder holds a clone of `Calls`, which would count as an open call.
    drop(builder);
    let served = async {
        tokio::select! {
            biased;
            ended = output.drive(connection.as_mut()) => return ended,
            () = close_signal.received() => connection.as_mut().graceful_shutdown(),
        }
        tokio::select! {
            ended = output.drive(connection.as_mut()) => ended,
            () = close_signal.slot.client_is_gone() => Ok(()),
        }
    };
    tokio::select! {
        biased;
        ended = served => return ended,
        () = account.must_close() => output.try_last_frame(&stalled_goaway_frame()),
    }
    Ok(())
}

/// A GOAWAY frame with the cause, which hyper cannot send. It names the highest stream, because any may have run.
fn stalled_goaway_frame() -> Vec<u8> {
    const CAUSE: &[u8] =
        b"decklog: this connection stopped reading or sending while requests waited for its memory";
    const GOAWAY: u8 = 7;
    const ENHANCE_YOUR_CALM: u32 = 11;
    let head = [0, 0, 8 + CAUSE.len() as u8, GOAWAY, 0, 0, 0, 0, 0];
    [&head[..], &i32::MAX.to_be_bytes(), &ENHANCE_YOUR_CALM.to_be_bytes(), CAUSE].concat()
}

async fn serve_http1<S: AsyncRead + AsyncWrite + Cork + Unpin + Send + 'static>(
    (stream, output): (BatchedStream<S>, FlushHandle<S>),
    (handler, account): (impl Fn(Request<Incoming>) -> ResponseFuture, &Account),
    mut close_signal: CloseSignal<'_>,
) -> Result<(), BoxError> {
    let slot = close_signal.slot;
    let upgrade_task = UpgradeTask::default();
    let (input, writer) = tokio::io::split(stream);
    let input = ClientInput::new(input);
    let stream = tokio::io::join(input.clone(), writer);
    let service = service_fn(|mut request: Request<Incoming>| {
        slot.set_http1();
        request.extensions_mut().insert(upgrade_task.clone());
        request.extensions_mut().insert(input.clone());
        handle_request(account, request, &|request| {
            host_header_error(&request).map_or_else(|| handler(request), refuse)
        })
    });
    let mut builder = http1::Builder::new();
    // A client that has closed its sending side still gets the answer, except from calls that wait for others.
    builder.half_close(true).header_read_timeout(None).max_headers(MAX_HEADERS);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
    tokio::select! {
        biased;
        ended = output.drive(connection.as_mut()) => {
            ended?;
            return match upgrade_task.take() {
                Some(websocket) => output.drive(pin!(websocket)).await,
                None => Ok(()),
            };
        }
        // A graceful shutdown would wait for the rest of an incomplete request.
        () = close_signal.received() => if slot.has_no_request() { return Ok(()) },
    }
    connection.as_mut().graceful_shutdown();
    output.drive(connection.as_mut()).await
}

/// The faults that Go's server refuses before it looks at the path, with its texts.
fn host_header_error(request: &Request<Incoming>) -> Option<&'static str> {
    let is_host = |byte: &u8| byte.is_ascii_alphanumeric() || b"!$%&()*+,-.:;='[]_~".contains(byte);
    let mut hosts = request.headers().get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) if request.version() == Version::HTTP_11 => {
            Some("400 Bad Request: missing required Host header")
        }
        (Some(host), None) if !host.as_bytes().iter().all(is_host) => {
            Some("400 Bad Request: malformed Host header")
        }
        (Some(_), Some(_)) => Some("400 Bad Request"),
        _ => None,
    }
}

fn refuse(reason: &str) -> ResponseFuture {
    let mut response = text(StatusCode::BAD_REQUEST, reason);
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    Box::pin(ready(ResponseBody::of_http(response)))
}

#[cfg(test)]
mod tests;
