//! Serves unary calls without tonic's layers. This module handles only the framing of messages. It still runs on hyper,
//! although using h2 directly would make calls 5 % cheaper.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use http::Extensions;
use http_body::Body;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::wire::{PREFIX_BYTES, Reply};

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type Boxed<'a, T> = Pin<Box<dyn Future<Output = Result<T, Status>> + Send + 'a>>;

/// A function that handles an encoded request by calling a method of the services `S`.
pub type Handler<S> = for<'a> fn(&'a S, Message) -> Boxed<'a, Reply>;

/// An encoded request message, with the extensions of its HTTP request.
pub struct Message {
    bytes: Bytes,
    extensions: Extensions,
}

impl Message {
    pub(super) fn new(bytes: Bytes, extensions: Extensions) -> Self {
        Self { bytes, extensions }
    }

    /// # Errors
    /// `Internal` if the bytes are not a valid message of type `M`.
    pub fn decode<M: prost::Message + Default>(self) -> Result<tonic::Request<M>, Status> {
        let message = M::decode(self.bytes).map_err(|error| Status::internal(error.to_string()))?;
        Ok(tonic::Request::from_parts(MetadataMap::new(), self.extensions, message))
    }
}

/// Decodes a request, calls a method of a generated service trait with it, and encodes the response.
pub fn respond<'a, Q, A>(
    message: Message,
    method: impl FnOnce(tonic::Request<Q>) -> Boxed<'a, tonic::Response<A>>,
) -> Boxed<'a, Reply>
where
    Q: prost::Message + Default,
    A: prost::Message + 'a,
{
    let pending = message.decode().map(method);
    Box::pin(async move { Reply::of(pending?.await?.get_ref()) })
}

/// Returns the next data frame of a body, or `None` at its end.
async fn next<B>(body: &mut B) -> Result<Option<Bytes>, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    let frame = frame.transpose().map_err(|error| Status::from_error(error.into()))?;
    // A trailers frame marks the end of the body.
    Ok(frame.and_then(|frame| frame.into_data().ok()))
}

/// Returns the offset at which the first message ends, or `None` if its length prefix is incomplete.
fn end_of_message(framed: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *framed.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES + u32::from_be_bytes(length) as usize)
}

/// Reads the first message of a body, and returns it without its prefix. The body must already enforce the size limit
/// and check the compression flag.
pub(super) async fn take_message<B>(body: &mut B) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let mut framed = next(body).await?.unwrap_or_default();
    let end = loop {
        match end_of_message(&framed) {
            Some(end) if end <= framed.len() => break end,
            // The message spans several frames. Box the future that collects them, because most messages arrive in one
            // frame.
            end => framed = Box::pin(add_frames(framed, end, body)).await?,
        }
    };
    // Read to the end of the body, because some clients send the end of the stream after the message. As in etcd,
    // further messages are ignored.
    while !body.is_end_stream() && next(body).await?.is_some() {}
    Ok(framed.slice(PREFIX_BYTES..end))
}

/// Appends frames from `body` to `framed` until it has `end` bytes. If `end` is unknown, appends one frame.
async fn add_frames<B>(framed: Bytes, end: Option<usize>, body: &mut B) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let mut framed = BytesMut::from(framed);
    framed.reserve(end.map_or(0, |end| end - framed.len()));
    loop {
        let Some(more) = next(body).await? else {
            // The error texts for a missing or truncated message match tonic's.
            let is_missing = framed.is_empty();
            let text =
                if is_missing { "Missing request message." } else { "Unexpected EOF decoding stream." };
            return Err(Status::internal(text));
        };
        framed.extend_from_slice(&more);
        if end.is_none_or(|end| end <= framed.len()) {
            return Ok(framed.freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::task::{Context, Poll};

    use http::HeaderMap;
    use http_body::Frame;
    use proptest::prelude::*;

    use super::*;

    /// A test body that yields the given frames. It reports its end either with the last frame, or only when it is
    /// polled again.
    #[derive(Clone, Debug)]
    struct Frames {
        left: VecDeque<Bytes>,
        trailers: bool,
        reports_end_early: bool,
    }

    impl Body for Frames {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
            let next = match self.left.pop_front() {
                Some(data) => Some(Frame::data(data)),
                None => std::mem::take(&mut self.trailers).then(|| Frame::trailers(HeaderMap::new())),
            };
            Poll::Ready(next.map(Ok))
        }

        fn is_end_stream(&self) -> bool {
            self.reports_end_early && self.left.is_empty() && !self.trailers
        }
    }

    fn poll_once<T>(future: impl Future<Output = T>) -> T {
        let mut context = Context::from_waker(std::task::Waker::noop());
        match std::pin::pin!(future).poll(&mut context) {
            Poll::Ready(value) => value,
            Poll::Pending => panic!("future is pending"),
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// The first message is found in frames of any size, and an incomplete one is an error.
        #[test]
        fn a_message_is_taken_from_any_frames(
            message in proptest::collection::vec(any::<u8>(), 0..40),
            more in proptest::collection::vec(any::<u8>(), 0..9),
            cut in 0usize..60,
            sizes in proptest::collection::vec(0usize..20, 1..9),
            trailers: bool,
            reports_end_early: bool,
        ) {
            let length = u32::try_from(message.len()).expect("message is small").to_be_bytes();
            let mut body = [&[0], &length[..], &message, &more].concat();
            body.truncate(cut);
            let is_whole = body.len() >= PREFIX_BYTES + message.len();
            let (mut rest, mut left) = (Bytes::from(body.clone()), VecDeque::new());
            for size in sizes {
                left.push_back(rest.split_to(size.min(rest.len())));
            }
            left.push_back(rest);
            let mut frames = Frames { left, trailers, reports_end_early };
            match poll_once(take_message(&mut frames)) {
                Ok(taken) => {
                    prop_assert!(is_whole && taken == message);
                    prop_assert!(frames.left.is_empty());
                }
                Err(status) => {
                    prop_assert!(!is_whole);
                    prop_assert_eq!(status.message().starts_with("Missing"), body.is_empty());
                }
            }
        }
    }
}
