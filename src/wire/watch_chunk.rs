//! Encodes the responses of a watch stream. Small messages that are ready at the same time are combined into one chunk,
//! because encoding each one separately accounts for a third of the cost of sending an event to many watchers.
//! Large events are not copied into the chunk, which is then sent in several pieces.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{self, WireType};
use tonic::Status;

use super::etcdserverpb::{ResponseHeader, WatchResponse};
use super::{EncodedEvent, PREFIX_BYTES};
use crate::base::ids::Revision;

/// Once a chunk of watch responses reaches this size, no more messages are added to it.
const FULL_BYTES: usize = 48 << 10;
/// An event of at least this size is sent from its own buffer, which all watchers share. It fills the chunk, so the
/// stream polls no further response, and keeps the event's memory permit, until the event has been passed on.
const LARGE_EVENT_BYTES: usize = FULL_BYTES;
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
    /// The encoded responses, except for the content of `large`.
    bytes: Vec<u8>,
    /// The large events, each with the offset in `bytes` at which it belongs.
    large: Vec<(usize, Bytes)>,
    large_bytes: usize,
    /// The most recent response header, and the position of its encoding in `bytes`. It is reused, because the headers
    /// in one chunk differ at most in their revision.
    header: Option<(ResponseHeader, Range<usize>)>,
    /// The number of messages that are expected to be added to this chunk.
    expected: usize,
}

/// Where a message starts in a chunk: its offset in the chunk's buffer, and the size of the large events before it.
#[derive(Clone, Copy)]
struct Begin {
    offset: usize,
    large_bytes: usize,
}

impl WatchChunk {
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.bytes.len() + self.large_bytes >= FULL_BYTES
    }

    /// Announces how many messages are about to be added. The first of them then reserves memory for all, assuming that
    /// they have a similar size.
    pub fn expect_messages(&mut self, messages: usize) {
        self.expected = messages;
    }

    /// # Errors
    /// When the message is longer than gRPC allows.
    pub fn add(&mut self, mut message: WatchResponse) -> Result<(), Status> {
        let events = std::mem::take(&mut message.events);
        let begin = self.begin(message.encoded_len() + copied_bytes(&events));
        message.encode_raw(&mut self.bytes);
        self.put_events(&events);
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
        let begin = self.begin_events((id, revision), copied_bytes(events), header);
        self.put_events(events);
        self.end(begin)
    }

    /// Encodes events as the `events` field of a `WatchResponse`, for use with `add_event_fields`.
    pub(crate) fn event_fields(events: &[EncodedEvent]) -> Bytes {
        let mut fields = Vec::with_capacity(encoding::message::encoded_len_repeated(EVENTS, events));
        events.iter().for_each(|event| encoding::message::encode(EVENTS, event, &mut fields));
        fields.into()
    }

    /// Appends a response for the watcher `id`, whose events have already been encoded by `event_fields`.
    pub(crate) fn add_event_fields(
        &mut self,
        id: i64,
        revision: Revision,
        fields: &Bytes,
        header: impl FnOnce(Revision) -> ResponseHeader,
    ) -> Result<(), Status> {
        let begin = self.begin_events((id, revision), copied_len(fields), header);
        self.put(fields);
        self.end(begin)
    }

    #[inline]
    fn begin_events(
        &mut self,
        (id, revision): (i64, Revision),
        bytes: usize,
        header: impl FnOnce(Revision) -> ResponseHeader,
    ) -> Begin {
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

    /// Appends the chunk's bytes to `pieces`. A chunk without large events is one piece.
    pub fn finish(self, pieces: &mut VecDeque<Bytes>) {
        let (mut rest, mut offset) = (Bytes::from(self.bytes), 0);
        for (end, large) in self.large {
            pieces.extend([rest.split_to(end - offset), large]);
            offset = end;
        }
        pieces.extend((!rest.is_empty()).then_some(rest));
    }

    fn put_events(&mut self, events: &[EncodedEvent]) {
        for event in events {
            encoding::encode_key(EVENTS, WireType::LengthDelimited, &mut self.bytes);
            encoding::encode_varint(event.as_bytes().len() as u64, &mut self.bytes);
            self.put(event.as_bytes());
        }
    }

    #[inline]
    fn put(&mut self, bytes: &Bytes) {
        if bytes.len() < LARGE_EVENT_BYTES {
            return self.bytes.extend_from_slice(bytes);
        }
        self.large.push((self.bytes.len(), bytes.clone()));
        self.large_bytes += bytes.len();
    }

    /// Reserves space for about `bytes` of a message, and appends a placeholder for its gRPC prefix.
    fn begin(&mut self, bytes: usize) -> Begin {
        let all = if self.is_empty() { (bytes * self.expected).min(MAX_RESERVED_BYTES) } else { 0 };
        self.bytes.reserve(all.max(bytes + PREFIX_BYTES));
        self.bytes.extend_from_slice(&[0; PREFIX_BYTES]);
        Begin { offset: self.bytes.len(), large_bytes: self.large_bytes }
    }

    fn end(&mut self, Begin { offset, large_bytes }: Begin) -> Result<(), Status> {
        let bytes = self.bytes.len() - offset + self.large_bytes - large_bytes;
        let too_long = |_| Status::resource_exhausted(format!("a response of {bytes} bytes is too long"));
        let length = u32::try_from(bytes).map_err(too_long)?;
        self.bytes[offset - size_of::<u32>()..offset].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

/// Returns about how many bytes `events` add to a chunk's own buffer.
fn copied_bytes(events: &[EncodedEvent]) -> usize {
    events.iter().map(|event| copied_len(event.as_bytes()) + EVENT_OVERHEAD_BYTES).sum()
}

fn copied_len(bytes: &Bytes) -> usize {
    if bytes.len() < LARGE_EVENT_BYTES { bytes.len() } else { 0 }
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
                    proptest::collection::vec((any::<u8>(), prop_oneof![0..200usize, 49_140..49_160usize]), 0..4),
                    0..3,
                ),
                0..8,
            ),
        ) {
            let (mut chunk, mut expected) = (WatchChunk::default(), Vec::new());
            for (watch_id, revision, events, method) in responses {
                let revision = Revision(revision);
                let events: Vec<_> =
                    events.into_iter().map(|(byte, length)| EncodedEvent::from_encoded(vec![byte; length].into())).collect();
                let message = WatchResponse { header: Some(header(revision)), watch_id, events, ..Default::default() };
                let added = match method {
                    0 => chunk.add(message.clone()),
                    1 => chunk.add_events(watch_id, revision, &message.events, header),
                    _ => chunk.add_event_fields(watch_id, revision, &WatchChunk::event_fields(&message.events), header),
                };
                added.expect("the message is short");
                expected.push(message.encode_to_vec());
            }
            let mut pieces = VecDeque::new();
            chunk.finish(&mut pieces);
            prop_assert!(pieces.iter().all(|piece| !piece.is_empty()));
            let mut bytes = Bytes::from(pieces.make_contiguous().concat());
            for expected in expected {
                prop_assert_eq!(bytes.get_u8(), 0);
                let length = bytes.get_u32() as usize;
                prop_assert_eq!(&bytes.split_to(length), &expected);
            }
            prop_assert!(bytes.is_empty());
        }
    }
}
