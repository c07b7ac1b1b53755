//! Streamed gRPC response bodies that bypass tonic's server. Each chunk is produced when the connection is ready for
//! it, and the trailers follow the last chunk.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use prost::Message;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec, EncodeBody};

use crate::api::rpc::WatchResponses;
use crate::base::long_work;
use crate::wire::{MessageCodec, OutgoingMessage, PairReader};

/// Produces the chunks of a streamed response body.
trait ChunkSource {
    /// Returns the next chunk, or `None` at the end of the body.
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>>;
}

/// Creates the body for a response that consists of one long message.
pub fn long_response_body(message: OutgoingMessage) -> Body {
    StreamedBody::body(LongResponse { message, reading: None })
}

/// Creates the HTTP response for a watch stream.
pub fn watch_response(responses: WatchResponses) -> Response<Body> {
    grpc_response(StreamedBody::body(responses))
}

/// Creates the HTTP response for a stream of small messages. tonic's encoder combines those that are ready.
pub(super) fn message_response<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Response<Body> {
    let encoder = MessageCodec::<M, ()>::default().encoder();
    grpc_response(Body::new(EncodeBody::new_server(encoder, messages, None, Default::default(), None)))
}

fn grpc_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

struct StreamedBody<P> {
    chunks: P,
    is_finished: bool,
}

impl<P: ChunkSource + Send + Unpin + 'static> StreamedBody<P> {
    fn body(chunks: P) -> Body {
        Body::new(Self { chunks, is_finished: false })
    }
}

impl<P: ChunkSource + Unpin> http_body::Body for StreamedBody<P> {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let status = match ready!(self.chunks.poll_chunk(context)) {
            Some(Ok(chunk)) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.is_finished = true;
        let mut trailers = HeaderMap::new();
        if let Err(error) = status.add_header(&mut trailers) {
            tracing::debug!(%error, "response closed without a status");
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

impl ChunkSource for WatchResponses {
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.poll_next_chunk(context)
    }
}

/// A batch of encoded key-value pairs, and the reader for the remaining pairs.
type ReadPairs = (Vec<Bytes>, PairReader);

struct LongResponse {
    message: OutgoingMessage,
    /// The read of the next key-value pairs that is running on a blocking thread.
    reading: Option<BoxFuture<'static, Result<Result<ReadPairs, Status>, Status>>>,
}

impl ChunkSource for LongResponse {
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(reading) = &mut self.reading {
                let read = ready!(reading.as_mut().poll(context));
                self.reading = None;
                match read.and_then(|read| read) {
                    Ok((pairs, reader)) => self.message.resume(pairs, reader),
                    Err(status) => {
                        tracing::warn!(%status, "a response ended early");
                        return Poll::Ready(Some(Err(status)));
                    }
                }
            }
            if let Some(chunk) = self.message.next_chunk() {
                return Poll::Ready(Some(Ok(chunk)));
            }
            match self.message.take_reader() {
                Some(mut reader) => {
                    self.reading = Some(Box::pin(long_work::read(move || Ok((reader()?, reader)))))
                }
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Drop for LongResponse {
    /// Frees a long message on a blocking thread, because freeing many key-value pairs would stall a thread that serves
    /// connections.
    fn drop(&mut self) {
        if !self.message.is_long() {
            return;
        }
        let rest = std::mem::take(&mut self.message);
        if let Ok(runtime) = Handle::try_current() {
            drop(runtime.spawn_blocking(move || drop(rest)));
        }
    }
}
