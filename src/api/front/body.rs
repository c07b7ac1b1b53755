//! Request and response bodies. They count gRPC messages by their length prefixes, and limit their size.

mod call;
mod cancellation;
mod compression;
mod source;

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame, SizeHint};
use http_body_util::Full;
use prometheus::IntCounter;
use tonic::{Code, Status};

use super::streamed_body;
use crate::base::budget::{Permit, SMALL_BYTES};
use crate::wire::{PREFIX_BYTES, Reply};

pub use call::Call;
pub use cancellation::{Cancellation, deadline_exceeded};
pub use compression::{Compressed, Decompressed, ENCODING, decompress, gzip};
pub use source::{MessageStart, RequestSource};

/// Counts of the messages that begin in a chunk of a body. Sizes do not include the prefix.
#[derive(Default)]
struct MessageCounts {
    messages: u64,
    bytes: u64,
    largest: usize,
    /// The highest compression flag of these messages. 0 is uncompressed.
    compression_flag: u8,
}

/// Finds the messages in a body that arrives in chunks of any size.
#[derive(Default)]
struct Framing {
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    remaining: usize,
}

impl Framing {
    /// Scans a chunk, and counts the messages that begin in it.
    fn scan(&mut self, mut data: &[u8]) -> MessageCounts {
        let mut counts = MessageCounts::default();
        while !data.is_empty() {
            if self.remaining > 0 {
                let skip = self.remaining.min(data.len());
                self.remaining -= skip;
                data = &data[skip..];
                continue;
            }
            let take = (PREFIX_BYTES - self.prefix_len).min(data.len());
            self.prefix[self.prefix_len..self.prefix_len + take].copy_from_slice(&data[..take]);
            self.prefix_len += take;
            data = &data[take..];
            if self.prefix_len == PREFIX_BYTES {
                let [format, length @ ..] = self.prefix;
                self.remaining = u32::from_be_bytes(length) as usize;
                self.prefix_len = 0;
                counts.messages += 1;
                counts.bytes += self.remaining as u64;
                counts.largest = counts.largest.max(self.remaining);
                counts.compression_flag = counts.compression_flag.max(format);
            }
        }
        counts
    }
}

/// A request's body. A message above the limit is refused with the error of Go's gRPC.
pub struct RequestBody {
    inner: RequestMessages,
    framing: Framing,
    max_message_bytes: usize,
    messages: IntCounter,
    bytes: IntCounter,
    /// Only for streams: closes the body when the call is cancelled, even if the client would send more.
    cancellation: Option<Cancellation>,
    /// Only for streams: the memory for the largest message so far. tonic keeps that buffer.
    buffer: Option<Box<Permit>>,
}

/// The messages of a request.
pub enum RequestMessages {
    Plain(RequestSource),
    Compressed(Box<Decompressed>),
}

impl RequestMessages {
    pub fn new(inner: RequestSource, is_compressed: bool, max_message_bytes: usize) -> Self {
        if is_compressed {
            Self::Compressed(Box::new(Decompressed::new(inner, max_message_bytes)))
        } else {
            Self::Plain(inner)
        }
    }
}

impl RequestBody {
    pub fn new(
        inner: RequestMessages,
        call: &Call,
        max_message_bytes: usize,
        cancellation: Option<Cancellation>,
    ) -> Self {
        Self {
            inner,
            framing: Framing::default(),
            max_message_bytes,
            messages: call.rpc.received.clone(),
            bytes: call.metrics.received_bytes.clone(),
            cancellation,
            buffer: None,
        }
    }

    /// Waits for the prefix of the first message. The length is 0 for a message that will be refused.
    pub async fn start(&mut self) -> MessageStart {
        let source = match &mut self.inner {
            RequestMessages::Plain(inner) => inner,
            RequestMessages::Compressed(inner) => inner.source(),
        };
        let start = std::future::poll_fn(|context| source.poll_start(context)).await;
        if start.length > self.max_message_bytes { MessageStart::default() } else { start }
    }

    pub fn is_compressed(&self) -> bool {
        matches!(self.inner, RequestMessages::Compressed(_))
    }

    /// Charges the large messages of a stream to a permit.
    pub(super) fn charge_to(&mut self, permit: Permit) {
        self.buffer = Some(Box::new(permit));
    }

    fn is_cancelled(
        &mut self,
        poll: fn(&mut Cancellation, &mut Context<'_>) -> Poll<Status>,
        context: &mut Context<'_>,
    ) -> bool {
        self.cancellation.as_mut().is_some_and(|cancellation| poll(cancellation, context).is_ready())
    }

    /// Closes the body. It is not polled after that.
    fn close<T>(&mut self) -> Poll<Option<T>> {
        self.cancellation = None;
        Poll::Ready(None)
    }

    /// Counts the messages that begin in a chunk.
    ///
    /// # Errors
    /// If a message is too large, or its compression flag is set.
    fn scan(&mut self, data: &[u8]) -> Result<(), Status> {
        let MessageCounts { messages, bytes, largest, compression_flag: format } = self.framing.scan(data);
        self.messages.inc_by(messages);
        self.bytes.inc_by(bytes);
        if largest > self.max_message_bytes {
            return Err(too_large(largest, self.max_message_bytes));
        }
        if let Some(permit) = self.buffer.as_mut().filter(|_| largest > SMALL_BYTES) {
            permit.grow_now(largest)?;
        }
        match format {
            0 => Ok(()),
            1 => Err(Status::internal("grpc: compressed flag set with identity or empty encoding")),
            format => Err(Status::internal(format!("grpc: received unexpected payload format {format}"))),
        }
    }
}

/// The error text is that of Go's gRPC.
pub fn too_large(bytes: usize, limit: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({bytes} vs. {limit})"))
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.is_cancelled(Cancellation::poll_events, context) {
            return self.close();
        }
        let frame = match &mut self.inner {
            RequestMessages::Plain(inner) => Pin::new(inner).poll_frame(context),
            RequestMessages::Compressed(inner) => inner.poll_frame(context),
        };
        match frame {
            Poll::Ready(Some(Ok(frame))) => {
                let scanned = frame.data_ref().map_or(Ok(()), |data| self.scan(data));
                Poll::Ready(Some(scanned.map(|()| frame).map_err(Into::into)))
            }
            Poll::Pending if self.is_cancelled(Cancellation::poll_deadline, context) => self.close(),
            // The client has disconnected, and hyper will soon drop the call. Before that, a stream is closed, and a
            // single message stays pending.
            Poll::Ready(Some(Err(error))) if error.is::<hyper::Error>() => match self.cancellation {
                Some(_) => self.close(),
                None => Poll::Pending,
            },
            end => end,
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.inner {
            RequestMessages::Plain(inner) => inner.is_end_stream(),
            RequestMessages::Compressed(inner) => inner.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            RequestMessages::Plain(inner) => inner.size_hint(),
            RequestMessages::Compressed(_) => SizeHint::default(),
        }
    }
}

/// A response's body.
pub enum ResponseBody {
    Grpc {
        inner: tonic::body::Body,
        framing: FramingState,
        /// `None` after the answer is complete. Calls between members have none, because they are not counted.
        call: Option<Call>,
        cancellation: Cancellation,
    },
    /// One framed message, then the trailers of a successful call.
    Unary {
        message: Bytes,
        call: Option<Call>,
    },
    Compressed(Box<Compressed>),
    Http(Full<Bytes>),
    /// Lines of text, each sent at once.
    Stream(BoxStream<'static, Bytes>),
}

/// The position in a response whose messages are counted.
#[derive(Default)]
pub struct FramingState(Framing);

impl ResponseBody {
    /// The body of a gRPC answer. An answer without messages is counted at once. When `cancellation` fires, the stream closes
    /// with an error, so that clients retry. After a success, etcd's Go client would close a watch for good.
    pub fn grpc(
        inner: tonic::body::Body,
        headers: &HeaderMap,
        mut call: Call,
        cancellation: Cancellation,
    ) -> Self {
        let framing = FramingState::default();
        if headers.contains_key(Status::GRPC_STATUS) {
            call.ended_with(code_in(headers));
            return Self::Grpc { inner, framing, call: None, cancellation };
        }
        call.is_answered();
        Self::Grpc { inner, framing, call: Some(call), cancellation }
    }

    /// The response for a reply of one message.
    pub fn of_reply(reply: Reply, mut call: Call, cancellation: Cancellation) -> http::Response<Self> {
        let mut response = http::Response::new(match reply {
            Reply::Whole(message) => {
                call.is_answered();
                Self::Unary { message, call: Some(call) }
            }
            Reply::Streamed(streamed) => {
                Self::grpc(streamed_body::long_response_body(streamed), &HeaderMap::new(), call, cancellation)
            }
        });
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    }

    pub fn of_http(response: http::Response<Full<Bytes>>) -> http::Response<Self> {
        response.map(Self::Http)
    }

    /// A response between members, which is not counted.
    pub fn uncounted(inner: tonic::body::Body) -> Self {
        Self::Grpc {
            inner,
            framing: FramingState::default(),
            call: None,
            cancellation: Cancellation::default(),
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match self.get_mut() {
            Self::Http(full) => Pin::new(full).poll_frame(context).map_err(Into::into),
            Self::Compressed(inner) => inner.poll_frame(context),
            Self::Stream(lines) => lines.poll_next_unpin(context).map(|line| line.map(Frame::data).map(Ok)),
            Self::Unary { message, call } => {
                let message = std::mem::take(message);
                Poll::Ready(if let Some(open_call) = call.as_ref().filter(|_| !message.is_empty()) {
                    open_call.rpc.sent.inc();
                    open_call.metrics.sent_bytes.inc_by((message.len() - PREFIX_BYTES) as u64);
                    Some(Ok(Frame::data(message)))
                } else {
                    call.take().map(|call| Ok(Frame::trailers(success_trailers(call))))
                })
            }
            Self::Grpc { inner, framing, call, cancellation } => {
                if call.is_none() {
                    return Pin::new(inner).poll_frame(context).map_err(Into::into);
                }
                if let Poll::Ready(status) = cancellation.poll_events(context) {
                    return Poll::Ready(close_with(inner, call, &status));
                }
                let Poll::Ready(frame) = Pin::new(&mut *inner).poll_frame(context) else {
                    let ended = cancellation.poll_deadline(context);
                    return ended.map(|status| close_with(inner, call, &status));
                };
                // The service may have seen the event first, and closed the stream with success.
                if is_success(frame.as_ref())
                    && let Some(status) = cancellation.has_occurred()
                {
                    return Poll::Ready(close_with(inner, call, &status));
                }
                if let (Some(Ok(frame)), Some(open_call)) = (&frame, &call) {
                    if let Some(data) = frame.data_ref() {
                        let counts = framing.0.scan(data);
                        open_call.rpc.sent.inc_by(counts.messages);
                        open_call.metrics.sent_bytes.inc_by(counts.bytes);
                    } else if let Some(trailers) = frame.trailers_ref()
                        && let Some(call) = call.take()
                    {
                        call.ended_with(code_in(trailers));
                    }
                }
                Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http(full) => full.is_end_stream(),
            Self::Unary { call, .. } => call.is_none(),
            Self::Compressed(inner) => inner.is_end_stream(),
            Self::Stream(_) => false,
            Self::Grpc { inner, .. } => inner.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http(full) => full.size_hint(),
            Self::Unary { .. } | Self::Compressed(_) | Self::Stream(_) => SizeHint::default(),
            Self::Grpc { inner, .. } => inner.size_hint(),
        }
    }
}

/// The gRPC status code in an answer's headers or trailers.
fn code_in(headers: &HeaderMap) -> Code {
    let code = headers.get(Status::GRPC_STATUS).and_then(|value| value.to_str().ok()?.parse().ok());
    code.map_or(Code::Unknown, Code::from_i32)
}

/// Whether the stream closes here with success.
fn is_success<E>(frame: Option<&Result<Frame<Bytes>, E>>) -> bool {
    match frame {
        None => true,
        Some(Ok(frame)) => {
            frame.trailers_ref().is_some_and(|end| end.get("grpc-status").is_some_and(|code| code == "0"))
        }
        Some(Err(_)) => false,
    }
}

/// Records the success of a call, and returns its trailers.
fn success_trailers(call: Call) -> HeaderMap {
    call.ended_with(Code::Ok);
    HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))])
}

/// Replaces the rest of an answer by trailers with `status`.
fn close_with<E>(
    inner: &mut tonic::body::Body,
    call: &mut Option<Call>,
    status: &Status,
) -> Option<Result<Frame<Bytes>, E>> {
    *inner = tonic::body::Body::empty();
    if let Some(call) = call.take() {
        call.ended_with(status.code());
    }
    let mut trailers = HeaderMap::new();
    if let Err(error) = status.add_header(&mut trailers) {
        tracing::debug!(%error, "stream closed without a status");
    }
    Some(Ok(Frame::trailers(trailers)))
}

#[cfg(test)]
mod tests;
