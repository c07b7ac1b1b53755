//! Encodes and decodes the frames of etcd's two raft streams, `message` and `msgapp`. All numbers are big-endian `u64`.
//! Does no I/O.
//!
//! On `message`, each frame is a length followed by a message. On `msgapp`, each frame starts with a type byte:
//!
//! - 0 is a keepalive (etcd's link heartbeat).
//! - 1 continues the previous append: an entry count, each entry preceded by its length, and the commit index.
//! - 2 is a length followed by a whole message.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;

use super::super::MAX_MESSAGE_BYTES;
use super::messages::from_etcd;
use crate::pipeline::consensus::{MessageType, from_wire};
use crate::wire::etcd_raft::{EtcdEntry, EtcdMessage};

const KEEPALIVE: u8 = 0;
const CONTINUED: u8 = 1;
const WHOLE: u8 = 2;
/// Maximum number of entries in a frame. An append from etcd has about 1 MiB, and each entry takes more than four
/// bytes.
const MAX_ENTRIES: u64 = 1 << 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EtcdStream {
    Messages,
    Appends,
}

impl EtcdStream {
    pub const BOTH: [Self; 2] = [Self::Messages, Self::Appends];

    /// Returns the URL path of this stream, to which the dialling member appends its ID.
    pub fn path(self) -> &'static str {
        match self {
            Self::Messages => "/raft/stream/message/",
            Self::Appends => "/raft/stream/msgapp/",
        }
    }

    /// Appends an encoded message to `out`, framed for this stream.
    pub fn put(self, message: &[u8], out: &mut BytesMut) {
        if self == Self::Appends {
            out.put_u8(WHOLE);
        }
        out.put_u64(message.len() as u64);
        out.put_slice(message);
    }

    pub fn put_keepalive(self, out: &mut BytesMut) {
        match self {
            Self::Appends => out.put_u8(KEEPALIVE),
            Self::Messages => self.put(&keepalive_message().encode_to_vec(), out),
        }
    }
}

/// Returns etcd's link heartbeat: a `MsgHeartbeat` without a sender or a recipient.
fn keepalive_message() -> EtcdMessage {
    EtcdMessage { kind: MessageType::MsgHeartbeat as u32, ..EtcdMessage::default() }
}

/// Buffers the bytes of a stream, and splits them into messages.
pub(super) struct StreamDecoder {
    stream: EtcdStream,
    pub received: BytesMut,
    /// An append without entries that would directly follow the last message. A `CONTINUED` frame takes its omitted
    /// fields from it.
    next_append: EtcdMessage,
    /// Progress through the first buffered frame, once its header has arrived. It is kept between calls, so that each
    /// length is read only once.
    scan: Option<FrameScan>,
}

/// Progress in finding the end of a frame. A frame consists of a header, length-prefixed parts, and a trailer.
struct FrameScan {
    /// Offset just past the last part whose length has been read.
    end: usize,
    missing_parts: u64,
    trailer_bytes: usize,
}

impl StreamDecoder {
    pub fn new(stream: EtcdStream) -> Self {
        Self { stream, received: BytesMut::new(), next_append: EtcdMessage::default(), scan: None }
    }

    /// Returns the next message, skipping keepalives. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// `InvalidData`.
    pub fn next(&mut self) -> io::Result<Option<EtcdMessage>> {
        while let Some(length) = self.frame_length()? {
            let message = self.decode(length)?;
            if (message.from, message.to) != (0, 0) {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// Returns the length of the first buffered frame, or `None` if it is incomplete.
    fn frame_length(&mut self) -> io::Result<Option<usize>> {
        if self.scan.is_none() {
            self.scan = self.read_header()?;
        }
        let Some(scan) = &mut self.scan else { return Ok(None) };
        while scan.missing_parts > 0 {
            let Some(length) = number_at(&self.received, scan.end) else { return Ok(None) };
            let next = usize::try_from(length).ok().and_then(|length| length.checked_add(scan.end + 8));
            scan.end = next
                .filter(|end| *end <= MAX_MESSAGE_BYTES)
                .ok_or_else(|| invalid("a message is too long"))?;
            scan.missing_parts -= 1;
        }
        let length = scan.end + scan.trailer_bytes;
        Ok(self.scan.take_if(|_| length <= self.received.len()).map(|_| length))
    }

    /// Parses the header of the first buffered frame. Returns `None` if the header is incomplete.
    fn read_header(&self) -> io::Result<Option<FrameScan>> {
        let (end, missing_parts, trailer_bytes) = match (self.stream, self.received.first()) {
            (_, None) => return Ok(None),
            (EtcdStream::Messages, _) => (0, 1, 0),
            (EtcdStream::Appends, Some(&KEEPALIVE)) => (1, 0, 0),
            (EtcdStream::Appends, Some(&WHOLE)) => (1, 1, 0),
            (EtcdStream::Appends, Some(&CONTINUED)) => match number_at(&self.received, 1) {
                None => return Ok(None),
                Some(count @ ..=MAX_ENTRIES) => (9, count, 8),
                Some(_) => return Err(invalid("an append has too many entries")),
            },
            (EtcdStream::Appends, Some(_)) => return Err(invalid("a frame has an unknown type")),
        };
        Ok(Some(FrameScan { end, missing_parts, trailer_bytes }))
    }

    fn decode(&mut self, length: usize) -> io::Result<EtcdMessage> {
        let mut frame = self.received.split_to(length).freeze();
        let part = |frame: &mut Bytes| {
            let length = frame.get_u64() as usize;
            frame.split_to(length)
        };
        let message = match if self.stream == EtcdStream::Appends { frame.get_u8() } else { WHOLE } {
            KEEPALIVE => return Ok(keepalive_message()),
            WHOLE => EtcdMessage::decode(part(&mut frame))?,
            _ => {
                let entries = (0..frame.get_u64()).map(|_| EtcdEntry::decode(part(&mut frame)));
                let entries = entries.collect::<Result<_, _>>()?;
                EtcdMessage { entries, commit: frame.get_u64(), ..self.next_append.clone() }
            }
        };
        let EtcdMessage { kind, to, from, term, .. } = message;
        let index = message.entries.last().map_or(message.index, |last| last.index);
        self.next_append =
            EtcdMessage { kind, to, from, term, log_term: term, index, ..EtcdMessage::default() };
        Ok(message)
    }
}

fn number_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..at + 8).map(|mut number| number.get_u64())
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Decodes `input` as each of etcd's two streams, including the commands in the entries. Returns whether it found a
/// valid message.
pub(in crate::cluster::peers) fn fuzz(input: &[u8]) -> bool {
    let mut found = false;
    for mut decoder in EtcdStream::BOTH.map(StreamDecoder::new) {
        decoder.received.put_slice(input);
        while let Ok(Some(message)) = decoder.next() {
            let Ok(message) = from_etcd(message) else { continue };
            message.entries.iter().for_each(|entry| drop(crate::state::command::decode(0, &entry.data)));
            found |= from_wire(message).is_ok();
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continued_appends_are_decoded_byte_by_byte() {
        let entry = |index| EtcdEntry { kind: 0, term: 4, index, data: "put".into() };
        let kind = MessageType::MsgAppend as u32;
        let first = EtcdMessage {
            kind,
            to: 1,
            from: 2,
            term: 4,
            log_term: 3,
            index: 6,
            entries: vec![entry(7)],
            ..EtcdMessage::default()
        };
        let second =
            EtcdMessage { log_term: 4, index: 7, entries: vec![entry(8)], commit: 7, ..first.clone() };
        let mut sent = BytesMut::new();
        EtcdStream::Appends.put(&first.encode_to_vec(), &mut sent);
        EtcdStream::Appends.put_keepalive(&mut sent);
        sent.put_u8(CONTINUED);
        sent.put_u64(1);
        EtcdStream::Messages.put(&entry(8).encode_to_vec(), &mut sent);
        sent.put_u64(7);
        let (mut decoder, mut received) = (StreamDecoder::new(EtcdStream::Appends), Vec::new());
        for byte in sent {
            decoder.received.put_u8(byte);
            received.extend(decoder.next().expect("the frames are valid"));
        }
        assert_eq!(received, [first, second]);
    }

    /// A decoder that rescanned the frame whenever more bytes arrived would read 34 billion lengths in this test.
    #[test]
    fn the_longest_append_arrives_entry_by_entry() {
        let mut decoder = StreamDecoder::new(EtcdStream::Appends);
        decoder.next_append.from = 2;
        decoder.received.put_u8(CONTINUED);
        decoder.received.put_u64(MAX_ENTRIES);
        // Feed the length (0) of each entry, and finally the commit index.
        for _ in 0..=MAX_ENTRIES {
            assert_eq!(decoder.next().expect("the frame is valid"), None);
            decoder.received.put_u64(0);
        }
        let append = decoder.next().expect("the frame is valid").expect("the frame is complete");
        assert_eq!(append.entries.len() as u64, MAX_ENTRIES);
    }

    #[test]
    fn huge_lengths_are_refused_at_once() {
        for (stream, first) in
            [(EtcdStream::Messages, 0xff), (EtcdStream::Appends, WHOLE), (EtcdStream::Appends, CONTINUED)]
        {
            let mut decoder = StreamDecoder::new(stream);
            decoder.received.put_u8(first);
            decoder.received.put_u64(u64::MAX);
            assert!(decoder.next().is_err());
        }
    }
}
