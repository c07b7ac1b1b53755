//! Records of the log. Each has a header with its own checksum, and a payload. The first record of a segment is its
//! head, which names the owner of the log. Decoding never fails: any bytes give a record, the end of the segment, or
//! "no record".
//!
//! ```text
//! header   length u32 | payload checksum u32 | flushed u32 | header checksum u32
//! head     cluster u64 | member u64 | hard state (term, vote, commit: u64) | salt u64
//! payload  hard state (term, vote, commit: u64) | count u32 | entries (index u64, term u64, kind u8, length u32, data)
//! ```
//! Numbers are little endian. Records begin at multiples of 8.
//!
//! Both checksums are CRC32C over the segment's id mixed with its salt, the record's offset, and the covered bytes.
//! So a record of another segment or offset is never accepted. Neither are client values that look like records, nor
//! old contents of a reused file: the salt cannot be guessed. A file has space for a million guesses of one checksum.
//! The upper half of the salt is therefore also mixed into `flushed`, which has few valid values.

use bytes::{Buf, BufMut, Bytes};

use super::super::checksum;
use super::{HardState, Owner, WalEntry};
use crate::base::ids::{ClusterId, MemberId};

pub(super) const HEADER_BYTES: usize = 16;
/// The length field of the mark at the end of a segment. The next segment continues the log. No payload has this
/// length.
const END: u32 = u32::MAX;
/// The length field of the mark of an orderly stop. No payload has this length.
const CLOSED: u32 = u32::MAX - 1;
const ENTRY_BYTES: usize = 21;
/// The highest valid index, term and commit index. Adding 1 never overflows.
const MAX_NUMBER: u64 = i64::MAX as u64;
const PREFIX_BYTES: usize = 28;
/// Size of a segment's head, a multiple of 8.
pub(super) const HEAD_BYTES: usize = HEADER_BYTES + 48;

/// The position of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordPosition {
    pub segment: u64,
    /// The random number in the segment's head, or 0 for the head itself.
    pub salt: u64,
    pub offset: usize,
}

impl RecordPosition {
    pub fn head(segment: u64) -> Self {
        Self { segment, salt: 0, offset: 0 }
    }

    /// The value that is mixed into `flushed`.
    fn mask(self) -> u32 {
        (self.salt >> 32) as u32
    }
}

/// The result of decoding at a position.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodedRecord {
    /// Only at the beginning of a segment.
    Head {
        owner: Owner,
        hard_state: HardState,
        salt: u64,
        next: usize,
    },
    Batch {
        hard_state: HardState,
        entries: Vec<WalEntry>,
        next: usize,
    },
    End,
    Closed {
        next: usize,
    },
    /// No record that was written here for this segment.
    NoRecord,
    /// The header is valid, but the payload differs from what was written.
    BadPayload,
    /// The file ends within this record, or has no space for a header. A complete file always has space for its
    /// records and the mark at the end. So this file was truncated, and flushed data may be missing.
    Truncated,
}

/// Encodes the head of a segment.
pub(super) fn head(segment: u64, owner: Owner, hard_state: HardState, salt: u64) -> Vec<u8> {
    let position = RecordPosition::head(segment);
    let mut payload = Vec::with_capacity(HEAD_BYTES - HEADER_BYTES);
    payload.put_u64_le(owner.cluster.0);
    payload.put_u64_le(owner.member.0);
    put_hard_state(&mut payload, hard_state);
    payload.put_u64_le(salt);
    let length = u32::try_from(payload.len()).expect("a head has 48 bytes");
    [&header(position, length, checksum(position, &payload), 0)[..], &payload].concat()
}

fn put_hard_state(out: &mut Vec<u8>, hard_state: HardState) {
    out.put_u64_le(hard_state.term);
    out.put_u64_le(hard_state.vote);
    out.put_u64_le(hard_state.commit);
}

/// Appends a record with the hard state and entries.
pub(super) fn encode(
    out: &mut Vec<u8>,
    position: RecordPosition,
    flushed: usize,
    hard_state: HardState,
    entries: &[WalEntry],
) {
    let start = out.len();
    out.resize(start + HEADER_BYTES, 0);
    put_hard_state(out, hard_state);
    out.put_u32_le(u32::try_from(entries.len()).expect("a batch has fewer than 2^32 entries"));
    for entry in entries {
        out.put_u64_le(entry.index);
        out.put_u64_le(entry.term);
        out.put_u8(entry.kind);
        out.put_u32_le(u32::try_from(entry.data.len()).expect("an entry is below 4 GiB"));
        out.put_slice(&entry.data);
    }
    let payload = start + HEADER_BYTES;
    let length = u32::try_from(out.len() - payload).expect("a record is below 4 GiB");
    let checksum = checksum(position, &out[payload..]);
    let header = header(position, length, checksum, flushed);
    out[start..payload].copy_from_slice(&header);
    out.resize(out.len().next_multiple_of(8), 0);
}

/// A record with any payload and a valid checksum. For tests of damage that checksums do not detect.
#[cfg(test)]
pub(super) fn with_valid_checksum(position: RecordPosition, flushed: usize, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("tests use small payloads");
    let header = header(position, length, checksum(position, payload), flushed);
    [&header, payload].concat()
}

/// A header without a payload, with any fields and a valid checksum.
#[cfg(test)]
pub(super) fn header_with_valid_checksum(
    position: RecordPosition,
    length: u32,
    payload_checksum: u32,
    flushed: u32,
) -> Vec<u8> {
    header(position, length, payload_checksum, flushed as usize).to_vec()
}

pub(super) fn end_marker(position: RecordPosition, flushed: usize) -> [u8; HEADER_BYTES] {
    header(position, END, 0, flushed)
}

pub(super) fn close_marker(position: RecordPosition, flushed: usize) -> [u8; HEADER_BYTES] {
    header(position, CLOSED, 0, flushed)
}

/// Size of a record with these entries.
pub(super) fn size(entries: &[WalEntry]) -> usize {
    let data: usize = entries.iter().map(|entry| ENTRY_BYTES + entry.data.len()).sum();
    (HEADER_BYTES + PREFIX_BYTES + data).next_multiple_of(8)
}

/// Upper bound of the bytes that an entry adds to the log.
pub(super) fn entry_size(data: usize) -> usize {
    HEADER_BYTES + PREFIX_BYTES + ENTRY_BYTES + data + 8
}

pub(super) fn decode(segment: &Bytes, position: RecordPosition) -> DecodedRecord {
    let Some(start) = position.offset.checked_add(HEADER_BYTES).filter(|start| *start <= segment.len())
    else {
        return DecodedRecord::Truncated;
    };
    let Some(Header { length, payload_checksum, .. }) = read_header(segment, position) else {
        return DecodedRecord::NoRecord;
    };
    match length {
        // No segment ends before its head.
        END | CLOSED if position.offset == 0 => return DecodedRecord::BadPayload,
        END => return DecodedRecord::End,
        CLOSED => return DecodedRecord::Closed { next: start },
        _ => {}
    }
    if length as usize > segment.len() - start {
        return DecodedRecord::Truncated;
    }
    let end = start + length as usize;
    let next = end.next_multiple_of(8);
    if next > segment.len() {
        return DecodedRecord::Truncated;
    }
    let payload = segment.slice(start..end);
    if checksum(position, &payload) != payload_checksum {
        return DecodedRecord::BadPayload;
    }
    let found = if position.offset == 0 {
        decode_head(payload).map(|(owner, hard_state, salt)| DecodedRecord::Head {
            owner,
            hard_state,
            salt,
            next,
        })
    } else {
        decode_payload(payload).map(|(hard_state, entries)| DecodedRecord::Batch {
            hard_state,
            entries,
            next,
        })
    };
    found.unwrap_or(DecodedRecord::BadPayload)
}

/// The end of the flushed part when the record at this position was written. `None` without a valid header.
pub(super) fn flushed_offset(segment: &[u8], position: RecordPosition) -> Option<usize> {
    read_header(segment, position).map(|header| header.flushed as usize)
}

struct Header {
    length: u32,
    payload_checksum: u32,
    flushed: u32,
}

fn read_header(segment: &[u8], position: RecordPosition) -> Option<Header> {
    let mut bytes = segment.get(position.offset..position.offset.checked_add(HEADER_BYTES)?)?;
    if bytes[..4] == [0; 4] {
        return None;
    }
    let header_checksum = checksum(position, &bytes[..12]);
    let header = Header {
        length: bytes.get_u32_le(),
        payload_checksum: bytes.get_u32_le(),
        flushed: bytes.get_u32_le() ^ position.mask(),
    };
    // The flushed part ends before this record, at a record boundary. Random bytes rarely satisfy this.
    let is_possible = header.flushed as usize <= position.offset && header.flushed.is_multiple_of(8);
    (bytes.get_u32_le() == header_checksum && is_possible).then_some(header)
}

fn header(
    position: RecordPosition,
    length: u32,
    payload_checksum: u32,
    flushed: usize,
) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[0..4].copy_from_slice(&length.to_le_bytes());
    header[4..8].copy_from_slice(&payload_checksum.to_le_bytes());
    let flushed = u32::try_from(flushed).expect("a segment is below 4 GiB");
    header[8..12].copy_from_slice(&(flushed ^ position.mask()).to_le_bytes());
    let header_checksum = checksum(position, &header[..12]);
    header[12..16].copy_from_slice(&header_checksum.to_le_bytes());
    header
}

fn checksum(position: RecordPosition, bytes: &[u8]) -> u32 {
    let seed = [(position.segment ^ position.salt).to_le_bytes(), (position.offset as u64).to_le_bytes()];
    checksum::of(&[&seed[0], &seed[1], bytes])
}

fn decode_head(mut payload: Bytes) -> Option<(Owner, HardState, u64)> {
    let cluster = ClusterId(payload.try_get_u64_le().ok()?);
    let member = MemberId(payload.try_get_u64_le().ok()?);
    let hard_state = decode_hard_state(&mut payload)?;
    // Logs of format 3 have no salt.
    let salt = if payload.is_empty() { 0 } else { payload.try_get_u64_le().ok()? };
    payload.is_empty().then_some((Owner { member, cluster }, hard_state, salt))
}

fn decode_hard_state(payload: &mut Bytes) -> Option<HardState> {
    let term = payload.try_get_u64_le().ok()?;
    let vote = payload.try_get_u64_le().ok()?;
    let commit = payload.try_get_u64_le().ok()?;
    (term <= MAX_NUMBER && commit <= MAX_NUMBER).then_some(HardState { term, vote, commit })
}

fn decode_payload(mut payload: Bytes) -> Option<(HardState, Vec<WalEntry>)> {
    let hard_state = decode_hard_state(&mut payload)?;
    let count = payload.try_get_u32_le().ok()? as usize;
    if count > payload.len() / ENTRY_BYTES {
        return None;
    }
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let index = payload.try_get_u64_le().ok()?;
        let term = payload.try_get_u64_le().ok()?;
        let kind = payload.try_get_u8().ok()?;
        let length = payload.try_get_u32_le().ok()? as usize;
        if length > payload.len() || index > MAX_NUMBER || term > MAX_NUMBER {
            return None;
        }
        // Copied, because a slice would keep the whole segment in memory.
        let data = Bytes::copy_from_slice(&payload.split_to(length));
        entries.push(WalEntry { index, term, kind, data });
    }
    payload.is_empty().then_some((hard_state, entries))
}
