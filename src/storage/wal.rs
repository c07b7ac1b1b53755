//! The raft log on disk. It consists of segments of fixed size, which are zeroed before use and reused later. Each
//! batch takes one record and one flush. Callers decide which entries are removed (`cut`). `record` has the format,
//! and docs/internals/files.md the rules of recovery.
//!
//! `ID.wal` is a segment of at least 16 MiB. IDs have 16 hexadecimal digits and rise by one. `N.spare` is a prepared
//! segment. In the header of a record, `flushed` counts the synced bytes of the segment before that record. The length
//! `0xffffffff` means that the next segment continues, `0xfffffffe` an orderly stop, and 0 the end of the log. Directly
//! after `0xffffffff`, `0xfffffffe` confirms that the next segment was created.
//!
//! Entries of kind 0 hold commands, and those of kind 2 a change of members, both as `EntryBatch` of `proto/log.proto`.
//! Kind 255 marks that the log continues after a snapshot of this entry.

mod kept;
mod opening;
mod record;
mod recovery;
pub(super) mod salvage;
mod scrub;
mod spares;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Error;
use super::disk::Disk;
use crate::base::clock::Clock;
use crate::base::ids::{ClusterId, LogIndex, LogPosition, MemberId};
use kept::{KeptSegment, NO_ENTRY};
use record::{HEADER_BYTES, RecordPosition};

pub(crate) use kept::{Retention, SegmentRead};
pub use recovery::{InspectedRecord, inspect};
pub(crate) use scrub::scrub_segment;
#[cfg(test)]
pub(crate) use spares::MAX_SPARES;
pub(crate) use spares::Shortage;
// The name of 0.1.0.
#[doc(hidden)]
pub use InspectedRecord as Inspected;

/// Writes cover whole pages. For a partial page, the system first reads the rest from the disk, unless it is cached.
const PAGE_BYTES: usize = 4096;
/// One part in `MARGIN_PARTS` of a segment stays free behind reserved entries. It is for records without entries.
const MARGIN_DIVISOR: u64 = 64;
/// The log counts as full for this time after a refused entry. An earlier retry may find no space, either.
const SHORTAGE_DURATION: Duration = Duration::from_secs(30);

/// The member and cluster that a log belongs to. Every segment begins with them, so that a member never uses a
/// foreign log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub member: MemberId,
    pub cluster: ClusterId,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member {:016x} of cluster {:016x}", self.member.0, self.cluster.0)
    }
}

/// Raft's hard state. All fields are 0 in an empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: u64,
    /// The member voted for in this term; 0 for none.
    pub vote: u64,
    pub commit: u64,
}

/// One log entry. Consensus defines the meaning of `kind`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    pub index: u64,
    pub term: u64,
    pub kind: u8,
    pub data: Bytes,
}

/// The kind of a mark, which is not a real entry. The log continues after its index, and earlier entries do not
/// count.
const SNAPSHOT_MARKER: u8 = u8::MAX;

impl WalEntry {
    /// Whether this is a mark instead of an entry: the log continues after its index.
    pub fn is_mark(&self) -> bool {
        self.kind == SNAPSHOT_MARKER
    }
}

/// The layout of the log.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// Size of a segment. A larger record gets a larger segment. All bytes are written before use. A record then
    /// changes no file metadata, which keeps its sync cheap.
    pub segment_bytes: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20 }
    }
}

/// The contents of a log when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalContent {
    pub hard_state: HardState,
    /// Entries without gaps. After a cut, the first index can be far above 1.
    pub entries: Vec<WalEntry>,
    /// The last entry of a snapshot that replaced the beginning of the log. The log continues after it.
    pub begins_after: Option<LogPosition>,
    /// Size of an unfinished write that was dropped.
    pub torn_bytes: u64,
}

impl WalContent {
    /// Whether the log is complete. Its entries then follow the one that every member begins with.
    pub fn is_complete(&self) -> bool {
        let is_first = |first: &WalEntry| first.index == 2;
        self.begins_after.is_none() && self.entries.first().map_or(self.hard_state.commit <= 1, is_first)
    }
}

pub struct Wal {
    disk: Arc<dyn Disk>,
    /// Consensus uses this clock, too. A simulation replaces it after `open`.
    pub(crate) clock: Clock,
    owner: Owner,
    options: WalOptions,
    /// All segments, oldest first. Records are appended to the last one.
    segments: VecDeque<Segment>,
    /// The segments before those, as far as lagging members need them.
    kept: VecDeque<KeptSegment>,
    /// Entries in segments with a lower id are not sent to other members, because later entries are missing.
    readable_from: u64,
    spares: Vec<Spare>,
    next_spare: u64,
    /// A spare segment that another thread prepares, so that no write waits for it.
    preparing: Option<(Spare, JoinHandle<Result<(), Error>>)>,
    hard_state: HardState,
    /// The end of the last record in the current segment, and the end of its flushed part.
    offset: usize,
    flushed: usize,
    /// Bytes that were reserved since the last `append` or `release`.
    reserved: usize,
    /// When the log last got no space for an entry, and why.
    last_shortage: Option<(Instant, Shortage)>,
    /// The known part of the last page before `offset`. The next record writes it again.
    last_page: Vec<u8>,
    bytes_written: u64,
    failed: bool,
    /// The work that is left for `repair`.
    pending_repair: Option<recovery::LogTail>,
}

#[derive(Clone, Debug)]
struct Segment {
    id: u64,
    /// See `record`.
    salt: u64,
    bytes: usize,
    /// The highest index in the segment, or 0 without entries.
    last_index: u64,
    /// The lowest index in the segment, or the one after its last mark. `NO_ENTRY` without entries.
    first_index: u64,
}

impl Segment {
    fn new(id: u64, salt: u64, bytes: usize) -> Self {
        Self { id, salt, bytes, last_index: 0, first_index: NO_ENTRY }
    }

    /// Notes the entries of a record.
    fn add(&mut self, entries: &[WalEntry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        self.first_index = if first.is_mark() { first.index + 1 } else { self.first_index.min(first.index) };
        self.last_index = self.last_index.max(last.index);
    }

    fn position(&self, offset: usize) -> RecordPosition {
        RecordPosition { segment: self.id, salt: self.salt, offset }
    }
}

#[derive(Clone, Debug)]
struct Spare {
    name: String,
    bytes: usize,
}

fn segment_name(id: u64) -> String {
    format!("{id:016x}.wal")
}

impl Wal {
    /// Reserves space for another entry of `bytes`. The next `append` then succeeds even if the disk fills up. The
    /// last spare segment stays free for entries that free space.
    ///
    /// # Errors
    /// `Full`: nothing has changed. I/O errors.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        self.reserve_leaving_spares(bytes, 1)
    }

    /// The bytes that are reserved for the next `append`.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.reserved
    }

    /// Cancels all reservations, and removes the excess spare segments that were created for them. The caller must
    /// have appended every entry that it still intends to write.
    ///
    /// # Errors
    /// I/O errors.
    pub(crate) fn release(&mut self) -> Result<(), Error> {
        self.reserved = 0;
        self.remove_excess_spares()
    }

    /// The size of the spare segment that is kept for entries that free space on a full disk.
    pub(crate) fn full_disk_reserve_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// Whether the log refused an entry for lack of space during the last `FULL_TIME`.
    pub fn is_full(&self) -> bool {
        self.last_shortage.is_some_and(|(at, shortage)| {
            shortage == Shortage::Full && self.clock.now() < at + SHORTAGE_DURATION
        })
    }

    /// Like `reserve`, but may use all spare segments. For entries that free space, and for entries that other
    /// members have accepted.
    ///
    /// # Errors
    /// `Full`: nothing has changed. I/O errors.
    pub fn reserve_with_spares(&mut self, bytes: usize) -> Result<(), Error> {
        self.reserve_leaving_spares(bytes, 0)
    }

    /// Leaves `kept` spare segments for other entries.
    fn reserve_leaving_spares(&mut self, bytes: usize, min_spares: usize) -> Result<(), Error> {
        self.ensure_writable()?;
        let mut reserved = self.try_reserve(bytes, min_spares);
        if matches!(reserved, Err(Error::Full { .. })) && self.evict_kept()? {
            reserved = self.try_reserve(bytes, min_spares);
        }
        if let Err(fault) = &reserved {
            self.record_shortage(fault);
        }
        reserved
    }

    fn try_reserve(&mut self, bytes: usize, min_spares: usize) -> Result<(), Error> {
        let reserved = self.reserved + record::entry_size(bytes);
        // Records without entries are not reserved, for example those of elections. The margin has space for them.
        let margin = usize::try_from(self.options.segment_bytes / MARGIN_DIVISOR).unwrap_or(0);
        let fits_here = self.offset + reserved + margin + HEADER_BYTES <= self.current().bytes;
        let needed = record::HEAD_BYTES + reserved + margin + 4 * HEADER_BYTES;
        if !fits_here {
            self.ensure_spares(needed, min_spares + 1)?;
        }
        if self.spares.len() < min_spares {
            self.create_reserve()?;
        }
        self.reserved = reserved;
        Ok(())
    }

    /// Appends one record with the hard state and entries. `None` repeats the previous hard state. An entry at or
    /// below the last index replaces the entry with its index and all later ones. The record is durable after
    /// `flush`.
    ///
    /// # Errors
    /// I/O errors. After one, the log refuses all further calls.
    pub fn append(&mut self, hard_state: Option<HardState>, entries: &[WalEntry]) -> Result<(), Error> {
        self.ensure_writable()?;
        self.reserved = 0;
        let size = record::size(entries);
        if self.offset + size + HEADER_BYTES > self.current().bytes {
            let rolled = self.roll(size);
            self.fail_on(rolled)?;
        }
        // Set after `roll`, because a new segment begins with the hard state of the earlier records.
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        let position = self.current().position(self.offset);
        let mut pages = std::mem::take(&mut self.last_page);
        let start = self.offset - pages.len();
        if pages.capacity() < pages.len() + size + PAGE_BYTES {
            // The next record is often as long, and may follow a longer part of a page.
            pages.reserve(size + 2 * PAGE_BYTES);
        }
        record::encode(&mut pages, position, self.flushed, self.hard_state, entries);
        let end = start + pages.len();
        let page_end = end.next_multiple_of(PAGE_BYTES).min(self.current().bytes);
        pages.extend_from_slice(&[0; PAGE_BYTES][..page_end - end]);
        let written = self.overwrite(&segment_name(position.segment), start, &pages);
        self.bytes_written += (end - self.offset) as u64;
        self.offset = end;
        pages.truncate(end - start);
        pages.drain(..(end / PAGE_BYTES * PAGE_BYTES).saturating_sub(start));
        pages.shrink_to(1 << 20);
        self.last_page = pages;
        self.fail_on(written)?;
        self.segments.back_mut().expect("a log has at least one segment").add(entries);
        self.prepare_next_segment();
        Ok(())
    }

    /// Makes the log continue after `position`, whatever it contains. A snapshot holds the earlier entries. The
    /// change is durable after `flush`.
    ///
    /// # Errors
    /// I/O errors. After one, the log refuses all further calls.
    pub fn begin_after(&mut self, hard_state: HardState, position: LogPosition) -> Result<(), Error> {
        let marker = WalEntry {
            index: position.index.0,
            term: position.term.0,
            kind: SNAPSHOT_MARKER,
            data: Bytes::new(),
        };
        self.append(Some(hard_state), &[marker])?;
        self.readable_from = self.current().id;
        Ok(())
    }

    /// Makes all appended records durable. A failed flush is never repeated, because the system may have dropped the
    /// unwritten data.
    ///
    /// # Errors
    /// I/O errors. After one, the log refuses all further calls.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.ensure_writable()?;
        if self.flushed < self.offset {
            let synced = self.disk.sync(&segment_name(self.current().id));
            self.fail_on(synced)?;
            self.flushed = self.offset;
        }
        Ok(())
    }

    /// Removes the segments without entries above `through`.
    ///
    /// # Errors
    /// I/O errors.
    pub fn cut(&mut self, through: LogIndex) -> Result<(), Error> {
        self.cut_retaining(through, None)
    }

    /// Closes the log with a mark. It tells the next start that no record is missing. Afterwards, the log refuses all
    /// calls.
    ///
    /// # Errors
    /// I/O errors.
    pub fn close(&mut self) -> Result<(), Error> {
        self.flush()?;
        self.failed = true;
        let position = self.current().position(self.offset);
        if position.offset + 2 * HEADER_BYTES > self.current().bytes {
            // There is no space for the mark. Without it, a start treats damage at the end as an unfinished write.
            return Ok(());
        }
        let name = segment_name(position.segment);
        self.overwrite(&name, position.offset, &record::close_marker(position, self.flushed))?;
        self.disk.sync(&name)
    }

    /// Bytes written since the log was opened.
    pub fn bytes_written(&self) -> u64 {
        self.bytes_written
    }

    fn current(&self) -> &Segment {
        self.segments.back().expect("a log has at least one segment")
    }

    /// Must precede each change of the files.
    fn ensure_writable(&mut self) -> Result<(), Error> {
        if self.pending_repair.is_some() {
            return self.repair();
        }
        if !self.failed {
            return Ok(());
        }
        let source = std::io::Error::other("an earlier write failed, so the WAL rejects all further writes");
        Err(Error::Io { path: self.disk.place(), source })
    }

    fn fail_on(&mut self, result: Result<(), Error>) -> Result<(), Error> {
        self.failed |= result.is_err();
        result
    }

    /// Ends the segment and begins the next one, which has space for a record of `size`.
    fn roll(&mut self, size: usize) -> Result<(), Error> {
        let position = self.current().position(self.offset);
        let name = segment_name(position.segment);
        self.overwrite(&name, position.offset, &record::end_marker(position, self.flushed))?;
        self.disk.sync(&name)?;
        let next = RecordPosition { offset: position.offset + HEADER_BYTES, ..position };
        let has_space = next.offset + HEADER_BYTES <= self.current().bytes;
        self.start_segment(position.segment + 1, size)?;
        if has_space {
            // This tells a lost next segment from one that a crash has prevented. No promise waits for its sync.
            match self.disk.write(&name, next.offset as u64, &record::close_marker(next, position.offset)) {
                // The log works without this mark, so the spares do not give up their space for it.
                Err(Error::Full { .. }) => {}
                written => written?,
            }
        }
        Ok(())
    }

    /// Begins a segment with its owner and the hard state. Both are durable before the next record.
    fn start_segment(&mut self, id: u64, size: usize) -> Result<(), Error> {
        let needed = record::HEAD_BYTES + size + 2 * HEADER_BYTES;
        self.ensure_spares(needed, 1)?;
        let fitting = self.spares.iter().rposition(|spare| spare.bytes >= needed).expect("it was provided");
        let spare = self.spares.remove(fitting);
        let salt = rand::random();
        let head = record::head(id, self.owner, self.hard_state, salt);
        // The head is durable before the segment gets its name. An unreadable head is therefore always damage, never
        // an unfinished write.
        self.overwrite(&spare.name, 0, &head)?;
        self.disk.sync(&spare.name)?;
        self.disk.rename(&spare.name, &segment_name(id))?;
        self.disk.sync_directory()?;
        self.segments.push_back(Segment::new(id, salt, spare.bytes));
        (self.offset, self.flushed) = (head.len(), head.len());
        self.last_page = head;
        Ok(())
    }
}
