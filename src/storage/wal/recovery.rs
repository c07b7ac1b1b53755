//! Recovers the WAL at startup, without modifying any file. It either finds all fsynced records or reports corruption.
//! A torn (incomplete) last write is dropped.

use std::collections::VecDeque;

use bytes::Bytes;

use super::record::{self, DecodedRecord, HEADER_BYTES, RecordPosition};
use super::{HardState, Owner, PAGE_BYTES, Segment, Spare, WalContent, WalEntry, segment_name};
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::storage::Error;
use crate::storage::disk::Disk;

pub(super) struct RecoveredLog {
    owner: Owner,
    pub segments: VecDeque<Segment>,
    pub spares: Vec<Spare>,
    pub next_spare: u64,
    /// The end of the last record in the last segment.
    pub offset: usize,
    /// The ID of the newest segment that contains a snapshot marker, or 0.
    pub last_snapshot_segment: u64,
    pub content: WalContent,
    pub tail: LogTail,
}

/// The parts of the last segment that must be rewritten before new records are appended.
#[derive(Default)]
pub(super) struct LogTail {
    /// The last records, which no later record confirms as fsynced. They must be rewritten, because after a failed
    /// fsync, the OS may return data that never reached the disk, and consider it clean.
    pub unconfirmed: Vec<u8>,
    /// The number of bytes after the last valid record that must be zeroed. If left, parts of a torn write could later
    /// be mistaken for records.
    pub stale_bytes: usize,
}

/// A record as `decklog inspect` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InspectedRecord {
    /// The first record of a segment.
    Head {
        segment: String,
        owner: Owner,
        hard_state: HardState,
    },
    Batch {
        segment: String,
        offset: usize,
        hard_state: HardState,
        entries: Vec<WalEntry>,
    },
    /// The end marker of a segment. The WAL continues in the next segment.
    End {
        segment: String,
        offset: usize,
    },
    /// The marker written at a clean shutdown.
    Closed {
        segment: String,
        offset: usize,
    },
    /// The segment has no further records.
    Tail {
        segment: String,
        offset: usize,
    },
    /// A record that had been fsynced is corrupt or cut off.
    Damaged {
        segment: String,
        offset: usize,
    },
}

/// Visits every record in the WAL, without modifying anything.
///
/// # Errors
/// I/O errors. Corruption is passed to `visit` instead.
pub fn inspect(disk: &dyn Disk, visit: &mut dyn FnMut(InspectedRecord)) -> Result<(), Error> {
    for id in list(disk)?.0 {
        let segment = segment_name(id);
        let bytes = Bytes::from(disk.read(&segment)?);
        let mut position = RecordPosition::head(id);
        loop {
            let (segment, offset) = (segment.clone(), position.offset);
            match record::decode(&bytes, position) {
                DecodedRecord::Head { owner, hard_state, salt, next } => {
                    visit(InspectedRecord::Head { segment, owner, hard_state });
                    position = RecordPosition { salt, offset: next, ..position };
                }
                DecodedRecord::Batch { hard_state, entries, next } => {
                    visit(InspectedRecord::Batch { segment, offset, hard_state, entries });
                    position.offset = next;
                }
                DecodedRecord::Closed { next } => {
                    visit(InspectedRecord::Closed { segment, offset });
                    position.offset = next;
                }
                last => {
                    let is_damaged = last == DecodedRecord::Truncated || was_flushed(&bytes, position);
                    visit(match last {
                        _ if is_damaged => InspectedRecord::Damaged { segment, offset },
                        DecodedRecord::End => InspectedRecord::End { segment, offset },
                        _ => InspectedRecord::Tail { segment, offset },
                    });
                    break;
                }
            }
        }
    }
    Ok(())
}

pub(super) fn recover(disk: &dyn Disk, owner: Owner) -> Result<RecoveredLog, Error> {
    let (ids, spares) = list(disk)?;
    let next_spare = spares.iter().filter_map(|spare| parse_number(&spare.name, ".spare")).max().unwrap_or(0);
    let mut recovered = RecoveredLog {
        owner,
        segments: VecDeque::new(),
        spares,
        next_spare,
        offset: 0,
        last_snapshot_segment: 0,
        content: WalContent::default(),
        tail: LogTail::default(),
    };
    for (index, id) in ids.iter().enumerate() {
        if index > 0 && ids[index - 1] + 1 != *id {
            let detail = format!("the segment before {} is missing", segment_name(*id));
            return Err(Error::Damaged { location: disk.location(), detail });
        }
        recovered.read_segment(disk, *id, index + 1 == ids.len())?;
    }
    Ok(recovered)
}

impl RecoveredLog {
    fn read_segment(&mut self, disk: &dyn Disk, id: u64, is_last: bool) -> Result<(), Error> {
        let name = segment_name(id);
        let bytes = Bytes::from(disk.read(&name)?);
        let mut segment = Segment::new(id, 0, bytes.len());
        let damaged = |offset: usize, detail: &str| {
            let position = format!("{}/{name} at byte {offset}", disk.location());
            Err(Error::Damaged { location: position, detail: detail.to_owned() })
        };
        let (mut offset, mut flushed) = (0, 0);
        loop {
            let position = segment.position(offset);
            flushed = record::flushed_offset(&bytes, position).unwrap_or(flushed);
            match record::decode(&bytes, position) {
                DecodedRecord::Head { owner, .. } if owner != self.owner => {
                    let path = format!("{}/{name}", disk.location());
                    return Err(Error::ForeignLog { path, found: owner, expected: self.owner });
                }
                DecodedRecord::Head { hard_state, salt, next, .. } => {
                    self.content.hard_state = hard_state;
                    segment.salt = salt;
                    offset = next;
                }
                DecodedRecord::Batch { hard_state, entries, next } => {
                    self.content.hard_state = hard_state;
                    segment.add(&entries);
                    if entries.first().is_some_and(WalEntry::is_mark) {
                        self.last_snapshot_segment = id;
                    }
                    if !self.add(entries) {
                        return damaged(offset, "its entries do not follow the previous ones");
                    }
                    offset = next;
                }
                DecodedRecord::Closed { next } => offset = next,
                DecodedRecord::Truncated => return damaged(offset, "the file was truncated"),
                DecodedRecord::NoRecord | DecodedRecord::BadPayload if !is_last => {
                    return damaged(offset, "a record changed after fsync");
                }
                DecodedRecord::NoRecord | DecodedRecord::BadPayload | DecodedRecord::End
                    if was_flushed(&bytes, position) =>
                {
                    return damaged(offset, "a record changed after fsync");
                }
                DecodedRecord::End if !is_last => {
                    self.segments.push_back(segment);
                    return Ok(());
                }
                DecodedRecord::End if has_successor(&bytes, position) => {
                    return damaged(offset, "the segment after it is missing");
                }
                // The WAL ends here. An end marker at this point means that a crash prevented the creation of the next
                // segment, so new records overwrite the marker.
                DecodedRecord::NoRecord | DecodedRecord::BadPayload | DecodedRecord::End => break,
            }
        }
        if offset == 0 {
            return damaged(offset, "its first record is invalid");
        }
        self.record_tail(&bytes, flushed, segment.position(offset));
        self.segments.push_back(segment);
        self.offset = offset;
        Ok(())
    }

    fn record_tail(&mut self, bytes: &Bytes, flushed: usize, end: RecordPosition) {
        let stale_bytes = used_bytes(&bytes[end.offset..]);
        let has_header = |offset| record::flushed_offset(bytes, RecordPosition { offset, ..end }).is_some();
        if (end.offset..end.offset + stale_bytes).step_by(8).any(has_header) {
            self.content.torn_bytes = stale_bytes as u64;
        }
        self.tail = LogTail { unconfirmed: bytes[flushed..end.offset].to_vec(), stale_bytes };
    }

    /// Adds a record's entries to the recovered log, replacing conflicting ones. Returns `false` if they leave a gap,
    /// go back to an older term, or are mixed with a snapshot marker.
    fn add(&mut self, entries: Vec<WalEntry>) -> bool {
        let Some(first) = entries.first() else {
            return true;
        };
        if first.is_mark() {
            let position = LogPosition { index: LogIndex(first.index), term: Term(first.term) };
            self.content.begins_after = Some(position);
            self.content.entries.clear();
            return entries.len() == 1;
        }
        if entries.iter().any(WalEntry::is_mark) {
            return false;
        }
        let after = self.content.begins_after.filter(|_| self.content.entries.is_empty());
        if after.is_some_and(|after| first.index != after.index.0 + 1 || first.term < after.term.0) {
            return false;
        }
        let known = &mut self.content.entries;
        if let Some(oldest) = known.first() {
            let last = oldest.index + known.len() as u64 - 1;
            if first.index > last + 1 {
                return false;
            }
            let keep = usize::try_from(first.index.saturating_sub(oldest.index)).unwrap_or(usize::MAX);
            known.truncate(keep);
        }
        let is_term_ordered = |before: &WalEntry, after: &WalEntry| before.term <= after.term;
        let fits = known.last().is_none_or(|last| is_term_ordered(last, first));
        let is_consecutive = entries
            .windows(2)
            .all(|pair| pair[0].index + 1 == pair[1].index && is_term_ordered(&pair[0], &pair[1]));
        known.extend(entries);
        fits && is_consecutive
    }
}

/// Returns the sorted IDs of all segments, and the spare files with their sizes.
fn list(disk: &dyn Disk) -> Result<(Vec<u64>, Vec<Spare>), Error> {
    let (mut ids, mut spares) = (Vec::new(), Vec::new());
    for name in disk.list()? {
        if let Some(id) = parse_number(&name, ".wal") {
            ids.push(id);
        } else if parse_number(&name, ".spare").is_some() {
            let bytes = usize::try_from(disk.length(&name)?).unwrap_or(0);
            spares.push(Spare { name, bytes });
        }
    }
    ids.sort_unstable();
    Ok((ids, spares))
}

/// Parses a file name of exactly 16 hexadecimal digits followed by `suffix`. Rejects numbers above `i64::MAX`, so that
/// adding 1 never overflows.
pub(super) fn parse_number(name: &str, suffix: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(suffix)?, 16).ok()?;
    (format!("{number:016x}{suffix}") == name && number <= i64::MAX as u64).then_some(number)
}

/// Returns the length of `bytes` without trailing zeros. Most of a new segment is zeros, so it skips them a page at a
/// time.
pub(super) fn used_bytes(mut bytes: &[u8]) -> usize {
    while let Some(before) = bytes.strip_suffix(&[0_u8; PAGE_BYTES]) {
        bytes = before;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Checks whether a later record shows that the data at `bad` had been fsynced. If so, an invalid record there is
/// corruption rather than a torn write.
pub(super) fn was_flushed(bytes: &Bytes, bad: RecordPosition) -> bool {
    let offsets = (bad.offset + 8..used_bytes(bytes)).step_by(8);
    offsets
        .filter_map(|offset| record::flushed_offset(bytes, RecordPosition { offset, ..bad }))
        .any(|flushed| flushed > bad.offset)
}

/// Checks whether the end marker at `end` is followed by the marker that confirms the creation of the next segment.
fn has_successor(bytes: &Bytes, end: RecordPosition) -> bool {
    let next = RecordPosition { offset: end.offset + HEADER_BYTES, ..end };
    matches!(record::decode(bytes, next), DecodedRecord::Closed { .. })
}
