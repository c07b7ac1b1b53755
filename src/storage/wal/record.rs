//! The WAL's record format. Each record has a header with its own checksum, and a payload. The first record of a
//! segment is its *head*, which identifies the WAL's owner. Decoding never fails: any bytes yield a record, a marker,
//! or the reason why there is no valid record.
//!
//! ```text
//! header   length u32 | payload checksum u32 | flushed u32 | header checksum u32
//! head     cluster u64 | member u64 | hard state (term, vote, commit: u64) | salt u64
//! payload  hard state (term, vote, commit: u64) | count u32 | entries (index u64, term u64, kind u8, length u32, data)
//! ```
//! Numbers are little endian. Records start at multiples of 8.
//!
//! Both checksums are CRC32C over the segment's ID mixed with its random *salt*, the record's offset, and the covered
//! bytes. A record from another segment or offset is therefore never accepted. Nor are client values that look like
//! records, or old contents of a reused file, because the salt cannot be guessed. However, a file has space for a
//! million guesses at one checksum, so the upper half of the salt is also mixed into `flushed`, which has few valid
//! values.

use bytes::{Buf, BufMut, Bytes};

use super::super::checksum;
use super::{HardState, Owner, WalEntry};
use crate::base::ids::{ClusterId, MemberId};

pub(super) const HEADER_BYTES: usize = 16;
/// The `length` of the end marker, which means that the WAL continues in the next segment. No payload has this length.
const END: u32 = u32::MAX;
/// The `length` of the close marker, which is written at a clean shutdown, and after an end marker once the next
/// segment exists. No payload has this length.
const CLOSED: u32 = u32::MAX - 1;
const ENTRY_BYTES: usize = 21;
/// The highest valid index, term and commit index, chosen so that adding 1 never overflows.
const MAX_NUMBER: u64 = i64::MAX as u64;
const PREFIX_BYTES: usize = 28;
/// Size of a segment's head (its first record), which is a multiple of 8.
pub(super) const HEAD_BYTES: usize = HEADER_BYTES + 48;

/// The position of a record in the WAL. It is an input to the record's checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordPosition {
    pub segment: u64,
    /// The random number stored in the segment's first record (its head), or 0 when addressing that record itself.
    pub salt: u64,
    pub offset: usize,
}

impl RecordPosition {
    pub fn head(segment: u64) -> Self {
        Self { segment, salt: 0, offset: 0 }
    }

    /// Returns the upper half of the segment's random salt, which is XORed into each record header's `flushed` field.
    fn mask(self) -> u32 {
        (self.salt >> 32) as u32
    }
}

/// The result of decoding the bytes at a position in a WAL segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodedRecord {
    /// The first record of a segment. It only occurs at offset 0.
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
    /// There is no valid header for this segment and offset.
    NoRecord,
    /// The header is valid, but the payload differs from what was written.
    BadPayload,
    /// The file ends within this record, or has no space for a header. A complete file always has space for its records
    /// and the end marker, so this file was truncated, and fsynced data may be missing.
    Truncated,
}

/// Encodes a segment's head, which is its first record.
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

/// Encodes a record with the hard state and entries, and appends it to `out`.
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

/// Builds a record with an arbitrary payload and valid checksums, to test corruption that checksums do not detect.
#[cfg(test)]
pub(super) fn with_valid_checksum(position: RecordPosition, flushed: usize, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("tests use small payloads");
    let header = header(position, length, checksum(position, payload), flushed);
    [&header, payload].concat()
}

/// Builds a record header with arbitrary fields and a valid checksum, without a payload.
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

/// Returns the encoded size of a record with these entries, including padding.
pub(super) fn size(entries: &[WalEntry]) -> usize {
    let data: usize = entries.iter().map(|entry| ENTRY_BYTES + entry.data.len()).sum();
    (HEADER_BYTES + PREFIX_BYTES + data).next_multiple_of(8)
}

/// Returns an upper bound for the bytes that an entry with `data` bytes adds to the WAL.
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
        // A segment must start with its head record, so a marker at offset 0 is invalid.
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

/// Returns how much of the segment had been fsynced when the record at `position` was written, or `None` if there is no
/// valid header.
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
    // `flushed`, the segment's fsynced length when this record was written, must be a record boundary at or before this
    // record. Random bytes rarely satisfy that.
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
    // WALs of data directory format 3 have no salt.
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
        // Copy the data, because a slice would keep the whole segment in memory.
        let data = Bytes::copy_from_slice(&payload.split_to(length));
        entries.push(WalEntry { index, term, kind, data });
    }
    payload.is_empty().then_some((hard_state, entries))
}
