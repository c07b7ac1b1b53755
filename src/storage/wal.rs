//! The write-ahead log (WAL), which stores the raft log on disk. It consists of fixed-size *segment* files, which are
//! zeroed before their first use and reused later. Each batch of entries takes one record and one fsync. Callers decide
//! when old entries are truncated (`cut`). `record` defines the format, and docs/internals/files.md describes the
//! recovery rules.
//!
//! `ID.wal` is a segment of at least 16 MiB. IDs have 16 hexadecimal digits and are consecutive. `N.spare` is a
//! *spare*: a file prepared to become a segment. In a record's header, `flushed` is the number of bytes of the segment
//! that had been fsynced when the record was written. Three record lengths are special: `0xffffffff` (the *end marker*)
//! means that the WAL continues in the next segment, `0xfffffffe` (the *close marker*) means a clean shutdown, and 0
//! means the end of the WAL. Directly after an end marker, a close marker confirms that the next segment was created.
//!
//! Entries of kind 0 hold commands, and entries of kind 2 hold a membership change, each encoded as an `EntryBatch`
//! from `proto/log.proto`. Kind 255 is a *snapshot marker*: the log continues after a snapshot that ends at this index.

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
use crate::base::ids::{ClusterId, LogPosition, MemberId};
use kept::{KeptSegment, NO_ENTRY};
use record::{HEADER_BYTES, RecordPosition};

pub(crate) use kept::{Retention, SegmentRead};
pub use recovery::{InspectedRecord, inspect};
pub(crate) use scrub::scrub_segment;
#[cfg(test)]
pub(crate) use spares::MAX_SPARES;
pub(crate) use spares::Shortage;

/// Writes always cover whole pages of this size. To write part of an uncached page, the OS would first have to read it
/// from disk.
const PAGE_BYTES: usize = 4096;
/// A segment's size divided by this number is left free when space is reserved for entries, as a margin for records
/// without entries.
const MARGIN_DIVISOR: u64 = 64;
/// How long the WAL counts as full after it rejects an entry for lack of space. An earlier retry may well fail too.
const SHORTAGE_DURATION: Duration = Duration::from_secs(30);

/// The member and cluster that a WAL belongs to. Every segment starts with these IDs, so that a member never uses
/// another member's WAL.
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

/// Raft's hard state. All fields are 0 in an empty WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: u64,
    /// The member voted for in this term; 0 for none.
    pub vote: u64,
    pub commit: u64,
}

/// One raft log entry. The consensus module defines the meaning of `kind`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    pub index: u64,
    pub term: u64,
    pub kind: u8,
    pub data: Bytes,
}

/// The `kind` of a snapshot marker, which is not a real entry. The log continues after the marker's index, and all
/// earlier entries are obsolete.
const SNAPSHOT_MARKER: u8 = u8::MAX;

impl WalEntry {
    /// Checks whether this is a snapshot marker rather than a real entry. The log continues after a marker's index.
    pub fn is_mark(&self) -> bool {
        self.kind == SNAPSHOT_MARKER
    }
}

/// Options for the WAL's file layout.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// Size of a segment. A record that exceeds it gets a larger segment. Segments are fully written before use, so
    /// appending a record changes no file metadata, which keeps its fsync cheap.
    pub segment_bytes: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 16 << 20 }
    }
}

/// The contents of a WAL, as recovered when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalContent {
    pub hard_state: HardState,
    /// Entries with consecutive indexes. If the WAL has been truncated, the first index can be far above 1.
    pub entries: Vec<WalEntry>,
    /// The last entry of the snapshot that replaced the start of the log, if there is one. `entries` continues after
    /// it.
    pub begins_after: Option<LogPosition>,
    /// Size of the torn (incomplete) final write that recovery dropped, or 0.
    pub torn_bytes: u64,
}

impl WalContent {
    /// Checks whether the WAL holds the entire raft log since bootstrap. Every member starts with an implicit entry 1,
    /// so the first stored entry must have index 2.
    pub fn is_complete(&self) -> bool {
        let is_first = |first: &WalEntry| first.index == 2;
        self.begins_after.is_none() && self.entries.first().map_or(self.hard_state.commit <= 1, is_first)
    }
}

pub struct Wal {
    disk: Arc<dyn Disk>,
    /// The clock shared with the consensus loop. A simulation replaces it after `open`.
    pub(crate) clock: Clock,
    owner: Owner,
    options: WalOptions,
    /// The segments that recovery reads, oldest first. Records are appended to the last one.
    segments: VecDeque<Segment>,
    /// Truncated segments, older than all in `segments`, that are retained because lagging members need them.
    kept: VecDeque<KeptSegment>,
    /// The ID of the oldest segment whose entries may be sent to other members. Older segments are unusable, because
    /// some entries after them are missing.
    readable_from: u64,
    spares: Vec<Spare>,
    next_spare: u64,
    /// A spare segment that a background thread is creating, so that no write has to wait for it.
    preparing: Option<(Spare, JoinHandle<Result<(), Error>>)>,
    hard_state: HardState,
    /// The end of the last record in the current segment. `flushed` is the end of the fsynced part.
    offset: usize,
    flushed: usize,
    /// Bytes reserved for entries that are about to be appended. `append` and `release` reset the count.
    reserved: usize,
    /// When and why the WAL last failed to get space for an entry.
    last_shortage: Option<(Instant, Shortage)>,
    /// The contents of the current page up to `offset`, as far as known. The next record rewrites them, so that it
    /// writes whole pages.
    last_page: Vec<u8>,
    bytes_written: u64,
    failed: bool,
    /// The end of the last segment as recovery found it, which `repair` must rewrite before the WAL is modified. `None`
    /// once that is done.
    pending_repair: Option<recovery::LogTail>,
}

#[derive(Clone, Debug)]
struct Segment {
    id: u64,
    /// The random number that is mixed into the checksums of this segment's records; see `record`.
    salt: u64,
    bytes: usize,
    /// The highest entry index in the segment, or 0 if it has no entries.
    last_index: u64,
    /// The lowest entry index in the segment, or the index after its last snapshot marker. `NO_ENTRY` if it has no
    /// entries.
    first_index: u64,
}

impl Segment {
    fn new(id: u64, salt: u64, bytes: usize) -> Self {
        Self { id, salt, bytes, last_index: 0, first_index: NO_ENTRY }
    }

    /// Updates the segment's index range for a record with these entries.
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
    /// Reserves space for one more entry of `bytes`, so that the next `append` succeeds even if the disk fills up.
    /// Leaves the last spare segment for entries that free space.
    ///
    /// # Errors
    /// `Full`, in which case nothing has changed. I/O errors.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        self.reserve_leaving_spares(bytes, 1)
    }

    /// Returns the bytes reserved for the next `append`.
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

    /// Returns the size of the spare segment that is set aside for entries that free space on a full disk.
    pub(crate) fn full_disk_reserve_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// Reserves space for one more entry of `bytes`, using even the last spare segment if necessary. Use it for entries
    /// that free space, and for entries that other members have already accepted.
    ///
    /// # Errors
    /// `Full`, in which case nothing has changed. I/O errors.
    pub fn reserve_with_spares(&mut self, bytes: usize) -> Result<(), Error> {
        self.reserve_leaving_spares(bytes, 0)
    }

    /// Reserves space for an entry of `bytes`, leaving `min_spares` spare (preallocated) segments unused. On a full
    /// disk, it removes some of the segments retained for lagging members, and retries once.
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
        // Records without entries, such as those written during elections, have no reservation. The margin leaves space
        // for them.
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
    /// I/O errors. After an error, the WAL rejects all further calls.
    pub fn append(&mut self, hard_state: Option<HardState>, entries: &[WalEntry]) -> Result<(), Error> {
        self.ensure_writable()?;
        self.reserved = 0;
        let size = record::size(entries);
        if self.offset + size + HEADER_BYTES > self.current().bytes {
            let rolled = self.roll(size);
            self.fail_on(rolled)?;
        }
        // Update the hard state only after any switch to a new segment, because a new segment must start with the hard
        // state of the earlier records.
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        let position = self.current().position(self.offset);
        let mut pages = std::mem::take(&mut self.last_page);
        let start = self.offset - pages.len();
        if pages.capacity() < pages.len() + size + PAGE_BYTES {
            // Reserve an extra page, because the next record is often as long, and may start further into its page.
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

    /// Appends a snapshot marker, which discards all existing entries and makes the log continue after `position`. A
    /// snapshot must hold the state up to `position`. The change is durable after `flush`.
    ///
    /// # Errors
    /// I/O errors. After an error, the WAL rejects all further calls.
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

    /// Fsyncs all appended records. A failed fsync is never retried, because the OS may have dropped the unwritten
    /// data.
    ///
    /// # Errors
    /// I/O errors. After an error, the WAL rejects all further calls.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.ensure_writable()?;
        if self.flushed < self.offset {
            let synced = self.disk.sync(&segment_name(self.current().id));
            self.fail_on(synced)?;
            self.flushed = self.offset;
        }
        Ok(())
    }

    /// Fsyncs the WAL and appends a close marker, which shows the next startup that no record is missing. Afterwards,
    /// the WAL rejects all calls.
    ///
    /// # Errors
    /// I/O errors.
    pub fn close(&mut self) -> Result<(), Error> {
        self.flush()?;
        self.failed = true;
        let position = self.current().position(self.offset);
        if position.offset + 2 * HEADER_BYTES > self.current().bytes {
            // The close marker does not fit. Without it, startup treats corruption in the last records as a torn write.
            return Ok(());
        }
        let name = segment_name(position.segment);
        self.overwrite(&name, position.offset, &record::close_marker(position, self.flushed))?;
        self.disk.sync(&name)
    }

    /// Returns the bytes appended since the WAL was opened.
    pub fn bytes_written(&self) -> u64 {
        self.bytes_written
    }

    fn current(&self) -> &Segment {
        self.segments.back().expect("a log has at least one segment")
    }

    /// Rewrites the end of the recovered WAL if that is still pending, or fails if an earlier write has failed. Must be
    /// called before any change to the files.
    fn ensure_writable(&mut self) -> Result<(), Error> {
        if self.pending_repair.is_some() {
            return self.repair();
        }
        if !self.failed {
            return Ok(());
        }
        let source = std::io::Error::other("an earlier write failed, so the WAL rejects all further writes");
        Err(Error::Io { path: self.disk.location(), source })
    }

    fn fail_on(&mut self, result: Result<(), Error>) -> Result<(), Error> {
        self.failed |= result.is_err();
        result
    }

    /// Ends the current segment, and starts a new one with space for a record of `size` bytes.
    fn roll(&mut self, size: usize) -> Result<(), Error> {
        let position = self.current().position(self.offset);
        let name = segment_name(position.segment);
        self.overwrite(&name, position.offset, &record::end_marker(position, self.flushed))?;
        self.disk.sync(&name)?;
        let next = RecordPosition { offset: position.offset + HEADER_BYTES, ..position };
        let has_space = next.offset + HEADER_BYTES <= self.current().bytes;
        self.start_segment(position.segment + 1, size)?;
        if has_space {
            // A close marker after the old segment's end marker confirms that the next segment exists. It lets recovery
            // distinguish a lost next segment from one that a crash prevented from being created. No durability
            // guarantee depends on it, so it is not fsynced.
            match self.disk.write(&name, next.offset as u64, &record::close_marker(next, position.offset)) {
                // The WAL works without the marker that confirms the next segment's creation, so do not remove spare
                // segments to make space for it.
                Err(Error::Full { .. }) => {}
                written => written?,
            }
        }
        Ok(())
    }

    /// Turns a spare (preallocated) file into segment `id`, with space for a record of `size` bytes. Its first record,
    /// with the member and cluster IDs and the hard state, is durable on return.
    fn start_segment(&mut self, id: u64, size: usize) -> Result<(), Error> {
        let needed = record::HEAD_BYTES + size + 2 * HEADER_BYTES;
        self.ensure_spares(needed, 1)?;
        let fitting = self.spares.iter().rposition(|spare| spare.bytes >= needed).expect("it was provided");
        let spare = self.spares.remove(fitting);
        let salt = rand::random();
        let head = record::head(id, self.owner, self.hard_state, salt);
        // Make the head record durable before renaming the file. An unreadable head is then always corruption, never a
        // torn write.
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
