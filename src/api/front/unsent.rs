//! Charges a response's bytes to the connection's memory account, from the time that hyper takes them until they are
//! sent.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::body::ResponseBody;
use crate::base::budget::{Account, Lane, SMALL_BYTES};

/// The memory that h2 uses per frame, excluding the payload. It also covers the stream's state, which the last frame
/// keeps alive.
const FRAME_BYTES: usize = 1 << 10;

/// Chunks above this size are sent in slices, so that a slow client's progress is visible and it is not treated as
/// stalled.
const MAX_SLICE_BYTES: usize = 256 << 10;

pub struct ChargedBody {
    inner: ResponseBody,
    account: Account,
    /// Whether the response carries events, as for a watch. Its unsent bytes are then charged to the memory pool for
    /// events.
    has_events: bool,
    /// The remainder of a large chunk that is being sent in slices.
    rest: Bytes,
}

impl ChargedBody {
    /// Returns the function that wraps the body of the response to a request for `path`.
    pub fn wrapper(path: &str, account: &Account) -> impl FnOnce(ResponseBody) -> Self + use<> {
        let is_event_call =
            matches!(path.rsplit('/').next(), Some("Watch" | "watch" | "Observe" | "observe"));
        let (account, is_v2) = (account.clone(), path.starts_with("/v2/"));
        move |inner| {
            // In the v2 API, only a `wait=true` request has a stream as its response body.
            let has_events = if is_v2 { matches!(inner, ResponseBody::Stream(_)) } else { is_event_call };
            Self { inner, account, has_events, rest: Bytes::new() }
        }
    }

    fn charge(&self, data: Bytes) -> Bytes {
        let lane = match data.len() {
            _ if self.has_events => Lane::Events,
            ..=SMALL_BYTES => Lane::Calls,
            _ => Lane::Responses,
        };
        self.account.charge_until_sent(lane, data, FRAME_BYTES)
    }

    fn first_slice(&mut self, chunk: Bytes) -> Bytes {
        let chunk = self.charge(chunk);
        if chunk.len() <= MAX_SLICE_BYTES {
            return chunk;
        }
        self.rest = chunk;
        self.next_slice()
    }

    fn next_slice(&mut self) -> Bytes {
        // Take the last slice instead of splitting it off, because an empty `rest` would keep the whole chunk
        // allocated.
        let is_last = self.rest.len() <= MAX_SLICE_BYTES;
        let slice =
            if is_last { std::mem::take(&mut self.rest) } else { self.rest.split_to(MAX_SLICE_BYTES) };
        self.charge(slice)
    }
}

impl Body for ChargedBody {
    type Data = Bytes;
    type Error = <ResponseBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if !self.rest.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(self.next_slice()))));
        }
        Pin::new(&mut self.inner)
            .poll_frame(context)
            .map_ok(|frame| frame.map_data(|chunk| self.first_slice(chunk)))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_empty() { self.inner.size_hint() } else { SizeHint::default() }
    }
}
