//! Response bodies that are encoded here instead of by tonic. Each piece is made when the connection asks for it. The
//! trailers follow the last piece.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::body::Body;

use crate::api::rpc::WatchResponses;
use crate::base::long_work;
use crate::wire::{OutgoingMessage, PairReader};

/// The source of a body's pieces.
trait PieceSource {
    /// The next bytes. `None` at the end.
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>>;
}

/// The body of an answer that is one long message.
pub fn long_answer_body(answer: OutgoingMessage) -> Body {
    StreamedBody::body(Long { answer, reading: None })
}

/// The response to a watch stream.
pub fn watch_response(responses: WatchResponses) -> Response<Body> {
    let mut response = Response::new(StreamedBody::body(responses));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

struct StreamedBody<P> {
    pieces: P,
    is_over: bool,
}

impl<P: PieceSource + Send + Unpin + 'static> StreamedBody<P> {
    fn body(pieces: P) -> Body {
        Body::new(Self { pieces, is_over: false })
    }
}

impl<P: PieceSource + Unpin> http_body::Body for StreamedBody<P> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let status = match ready!(self.pieces.poll_piece(context)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.is_over = true;
        let mut trailers = HeaderMap::new();
        if let Err(error) = status.add_header(&mut trailers) {
            tracing::debug!(%error, "response closed without a status");
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

impl PieceSource for WatchResponses {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.poll_piece(context)
    }
}

/// Encoded pairs, and the reader for those after them.
type ReadPairs = (Vec<Bytes>, PairReader);

struct Long {
    answer: OutgoingMessage,
    /// The next pairs, while a thread for long work reads them.
    reading: Option<BoxFuture<'static, Result<Result<ReadPairs, Status>, Status>>>,
}

impl PieceSource for Long {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(reading) = &mut self.reading {
                let read = ready!(reading.as_mut().poll(context));
                self.reading = None;
                match read.and_then(|read| read) {
                    Ok((pairs, rest)) => self.answer.resume(pairs, rest),
                    Err(status) => {
                        tracing::warn!(%status, "a response ended early");
                        return Poll::Ready(Some(Err(status)));
                    }
                }
            }
            if let Some(piece) = self.answer.next_piece() {
                return Poll::Ready(Some(Ok(piece)));
            }
            match self.answer.take_reader() {
                Some(mut rest) => self.reading = Some(Box::pin(long_work::read(move || Ok((rest()?, rest))))),
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Drop for Long {
    /// Freeing many pairs takes long. That must not happen on a thread that serves connections.
    fn drop(&mut self) {
        if !self.answer.is_long() {
            return;
        }
        let rest = std::mem::take(&mut self.answer);
        if let Ok(runtime) = Handle::try_current() {
            drop(runtime.spawn_blocking(move || drop(rest)));
        }
    }
}
