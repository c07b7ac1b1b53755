//! Encodes the responses of a watch stream. Small messages that are ready at the same time are combined into one chunk,
//! because encoding each one separately accounts for a third of the cost of sending an event to many watchers.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use prost::encoding;
use tonic::Status;

use super::etcdserverpb::{ResponseHeader, WatchResponse};
use super::{EncodedEvent, PREFIX_BYTES};
use crate::base::ids::Revision;

/// Once a chunk of watch responses reaches this size, no more messages are added to it.
const FULL_BYTES: usize = 48 << 10;
/// The maximum memory to reserve in advance for the messages announced by `expect_messages`.
const MAX_RESERVED_BYTES: usize = 64 << 10;
/// The approximate encoded size of a `WatchResponse` without its events.
const MESSAGE_OVERHEAD_BYTES: usize = 48;
/// The bytes for the field number and the length of an event.
const EVENT_OVERHEAD_BYTES: usize = 6;

/// Field numbers of `WatchResponse`.
const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const EVENTS: u32 = 11;

/// A chunk of a watch stream: consecutive encoded responses, each with its gRPC prefix.
#[derive(Default)]
pub struct WatchChunk {
    bytes: Vec<u8>,
    /// The most recent response header, and the position of its encoding in `bytes`. It is reused, because the headers
    /// in one chunk differ at most in their revision.
    header: Option<(ResponseHeader, Range<usize>)>,
    /// The number of messages that are expected to be added to this chunk.
    expected: usize,
}

impl WatchChunk {
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.bytes.len() >= FULL_BYTES
    }

    /// Announces how many messages are about to be added. The first of them then reserves memory for all, assuming that
    /// they have a similar size.
    pub fn expect_messages(&mut self, messages: usize) {
        self.expected = messages;
    }

    /// # Errors
    /// When the message is longer than gRPC allows.
    pub fn add(&mut self, message: &WatchResponse) -> Result<(), Status> {
        let begin = self.begin(message.encoded_len());
        message.encode_raw(&mut self.bytes);
        self.end(begin)
    }

    /// Appends a response with `events` for the watcher `id`.
    ///
    /// # Errors
    /// When the message is longer than gRPC allows.
    pub fn add_events(
        &mut self,
        id: i64,
        revision: Revision,
        events: &[EncodedEvent],
        header: impl FnOnce(Revision) -> ResponseHeader,
    ) -> Result<(), Status> {
        let bytes = events.iter().map(|event| event.as_bytes().len() + EVENT_OVERHEAD_BYTES).sum::<usize>();
        let begin = self.begin_events((id, revision), bytes, header);
        put_events(events, &mut self.bytes);
        self.end(begin)
    }

    /// Encodes events as the `events` field of a `WatchResponse`, for use with `add_event_fields`.
    pub(crate) fn event_fields(events: &[EncodedEvent]) -> Vec<u8> {
        let mut fields = Vec::with_capacity(encoding::message::encoded_len_repeated(EVENTS, events));
        put_events(events, &mut fields);
        fields
    }

    /// Appends a response for the watcher `id`, whose events have already been encoded by `event_fields`.
    pub(crate) fn add_event_fields(
        &mut self,
        id: i64,
        revision: Revision,
        fields: &[u8],
        header: impl FnOnce(Revision) -> ResponseHeader,
    ) -> Result<(), Status> {
        let begin = self.begin_events((id, revision), fields.len(), header);
        self.bytes.extend_from_slice(fields);
        self.end(begin)
    }

    #[inline]
    fn begin_events(
        &mut self,
        (id, revision): (i64, Revision),
        bytes: usize,
        header: impl FnOnce(Revision) -> ResponseHeader,
    ) -> usize {
        let begin = self.begin(bytes + MESSAGE_OVERHEAD_BYTES);
        match &self.header {
            Some((last, span)) if last.revision == revision.0 => self.bytes.extend_from_within(span.clone()),
            last => {
                let from_last = |(last, _): &(_, _)| ResponseHeader { revision: revision.0, ..*last };
                let (header, from) =
                    (last.as_ref().map_or_else(|| header(revision), from_last), self.bytes.len());
                encoding::message::encode(HEADER, &header, &mut self.bytes);
                self.header = Some((header, from..self.bytes.len()));
            }
        }
        if id != 0 {
            encoding::int64::encode(WATCH_ID, &id, &mut self.bytes);
        }
        begin
    }

    pub fn into_bytes(self) -> Bytes {
        self.bytes.into()
    }

    /// Reserves space for a message of about `bytes`, and appends a placeholder for its gRPC prefix. Returns the offset
    /// at which the message starts.
    fn begin(&mut self, bytes: usize) -> usize {
        let all = if self.is_empty() { (bytes * self.expected).min(MAX_RESERVED_BYTES) } else { 0 };
        self.bytes.reserve(all.max(bytes + PREFIX_BYTES));
        self.bytes.extend_from_slice(&[0; PREFIX_BYTES]);
        self.bytes.len()
    }

    fn end(&mut self, begin: usize) -> Result<(), Status> {
        let bytes = self.bytes.len() - begin;
        let too_long = |_| Status::resource_exhausted(format!("a response of {bytes} bytes is too long"));
        let length = u32::try_from(bytes).map_err(too_long)?;
        self.bytes[begin - size_of::<u32>()..begin].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

fn put_events(events: &[EncodedEvent], out: &mut Vec<u8>) {
    for event in events {
        encoding::message::encode(EVENTS, event, out);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use proptest::prelude::*;

    use super::*;

    fn header(revision: Revision) -> ResponseHeader {
        ResponseHeader { cluster_id: 1, member_id: u64::MAX, revision: revision.0, raft_term: 3 }
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn events_are_encoded_like_the_message(
            responses in proptest::collection::vec(
                (
                    prop_oneof![Just(0), any::<i64>()],
                    0i64..3,
                    proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..4),
                    0..3,
                ),
                0..8,
            ),
        ) {
            let (mut chunk, mut expected) = (WatchChunk::default(), Vec::new());
            for (watch_id, revision, events, method) in responses {
                let revision = Revision(revision);
                let events: Vec<_> =
                    events.into_iter().map(|event| EncodedEvent::from_encoded(event.into())).collect();
                let message = WatchResponse { header: Some(header(revision)), watch_id, events, ..Default::default() };
                let added = match method {
                    0 => chunk.add(&message),
                    1 => chunk.add_events(watch_id, revision, &message.events, header),
                    _ => chunk.add_event_fields(watch_id, revision, &WatchChunk::event_fields(&message.events), header),
                };
                added.expect("the message is short");
                expected.push(message.encode_to_vec());
            }
            let mut bytes = chunk.into_bytes();
            for expected in expected {
                prop_assert_eq!(bytes.get_u8(), 0);
                let length = bytes.get_u32() as usize;
                prop_assert_eq!(&bytes.split_to(length), &expected);
            }
            prop_assert!(bytes.is_empty());
        }
    }
}
