//! The source of a gRPC call's request bytes: a client connection or the JSON gateway.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tonic::Status;

use crate::base::budget::Permit;
use crate::wire::PREFIX_BYTES;

/// The origin of a request's body.
pub enum RequestSource {
    /// A gRPC client's request body, and the bytes that `poll_start` has already read from it.
    Client(Incoming, Bytes),
    /// One message from the JSON gateway, until it has been read.
    Single(Option<Box<ConvertedMessage>>),
    /// A stream of length-prefixed messages from the JSON gateway.
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

/// A request that the JSON gateway has converted.
pub struct ConvertedMessage {
    /// The length-prefixed message.
    pub(crate) framed: Bytes,
    /// The memory that a large request has waited for. Its call keeps it, instead of waiting a second time while the
    /// message is already in memory.
    pub(crate) permit: Option<Permit>,
}

/// The size of a request's first message, which is known before the message is read.
#[derive(Clone, Copy, Default)]
pub struct MessageStart {
    /// The message length declared in the gRPC prefix.
    pub length: usize,
    /// The number of body bytes received so far.
    pub received: usize,
}

impl RequestSource {
    pub fn client(body: Incoming) -> Self {
        Self::Client(body, Bytes::new())
    }

    /// Takes the memory permit of a large request from the JSON gateway.
    pub(crate) fn take_permit(&mut self) -> Option<Permit> {
        match self {
            Self::Single(Some(message)) => message.permit.take(),
            _ => None,
        }
    }

    /// Waits for the length prefix of the first message. Reports a length of 0 if the body ends before the prefix is
    /// complete.
    pub fn poll_start(&mut self, context: &mut Context<'_>) -> Poll<MessageStart> {
        let first = match self {
            Self::Client(incoming, first) => {
                while first.len() < PREFIX_BYTES {
                    match ready!(Pin::new(&mut *incoming).poll_frame(context))
                        .map(|frame| frame.map(Frame::into_data))
                    {
                        Some(Ok(Ok(data))) if first.is_empty() => *first = data,
                        Some(Ok(Ok(data))) => *first = [&first[..], &data].concat().into(),
                        // The client has disconnected, and hyper will soon drop the call.
                        Some(Err(_)) => return Poll::Pending,
                        Some(Ok(Err(_))) | None => break,
                    }
                }
                &first[..]
            }
            Self::Single(message) => message.as_ref().map_or(&[][..], |message| &message.framed[..]),
            Self::Stream(_) => &[],
        };
        let length =
            first.first_chunk::<PREFIX_BYTES>().map_or(0, |[_, length @ ..]| u32::from_be_bytes(*length));
        Poll::Ready(MessageStart { length: length as usize, received: first.len() })
    }
}

impl Body for RequestSource {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match self.get_mut() {
            Self::Client(incoming, first) if first.is_empty() => {
                Pin::new(incoming).poll_frame(context).map_err(Into::into)
            }
            Self::Client(_, first) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(first))))),
            Self::Single(message) => {
                Poll::Ready(message.take().map(|message| Ok(Frame::data(message.framed))))
            }
            Self::Stream(messages) => {
                messages.poll_next_unpin(context).map(|next| next.map(|next| Ok(Frame::data(next?))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Client(incoming, first) => first.is_empty() && incoming.is_end_stream(),
            Self::Single(message) => message.is_none(),
            Self::Stream(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Client(incoming, first) if first.is_empty() => incoming.size_hint(),
            Self::Client(..) | Self::Single(_) | Self::Stream(_) => SizeHint::default(),
        }
    }
}
