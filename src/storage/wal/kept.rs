//! Segments that only lagging members still need. The log renames them to `ID-FIRST.kept`, where FIRST is the lowest
//! index that was written into the segment. The names alone tell where an entry is, so a start reads none of these
//! files. Recovery never depends on them: after any doubt they are removed, and the member gets a snapshot.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use super::record::{self, DecodedRecord, RecordPosition};
use super::{Owner, Wal, WalEntry, segment_name};
use crate::base::ids::LogIndex;
use crate::storage::Error;
use crate::storage::disk::Disk;

/// The `first_index` of a segment without entries.
pub(super) const NO_ENTRY: u64 = u64::MAX;
/// Kept segments take at most half of the space that is free beyond this reserve.
const FREE_BYTES_RESERVE: u64 = 256 << 20;
/// One call removes at most this many kept segments, because heartbeats wait for the calling thread.
const MAX_REMOVED_AT_ONCE: usize = 4;

/// The entries that should stay readable for other members after a cut.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// The oldest entry that is needed.
    pub from: LogIndex,
    /// The most bytes of kept segments.
    pub max_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KeptSegment {
    id: u64,
    first_index: u64,
    bytes: usize,
}

impl KeptSegment {
    fn name(&self) -> String {
        format!("{:016x}-{:016x}.kept", self.id, self.first_index)
    }

    fn parse_name(name: &str) -> Option<Self> {
        let (id, first_index) = name.strip_suffix(".kept")?.split_once('-')?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        let segment = Self { id: number(id)?, first_index: number(first_index)?, bytes: 0 };
        (segment.name() == name).then_some(segment)
    }
}

/// The read of some committed entries from one segment. It runs on any thread, while the log continues.
pub(crate) struct SegmentRead {
    disk: Arc<dyn Disk>,
    owner: Owner,
    id: u64,
    name: String,
    indexes: RangeInclusive<u64>,
    /// The end of the records in a segment that is still being written.
    end: Option<usize>,
}

impl SegmentRead {
    /// # Errors
    /// `Damaged` unless the file has all the entries. I/O errors, also if the segment was renamed in the meantime.
    pub fn run(&self) -> Result<Vec<WalEntry>, Error> {
        let bytes = Bytes::from(self.disk.read(&self.name)?);
        let mut found: Vec<WalEntry> = Vec::new();
        let mut position = RecordPosition::head(self.id);
        let is_intact = loop {
            if self.end == Some(position.offset) {
                break true;
            }
            position.offset = match record::decode(&bytes, position) {
                DecodedRecord::Head { owner, salt, next, .. } if owner == self.owner => {
                    position.salt = salt;
                    next
                }
                DecodedRecord::Batch { entries, next, .. } => {
                    if let Some(first) = entries.first() {
                        let kept_len = found.partition_point(|entry| entry.index < first.index);
                        found.truncate(if first.is_mark() { 0 } else { kept_len });
                    }
                    let is_wanted =
                        |entry: &WalEntry| !entry.is_mark() && self.indexes.contains(&entry.index);
                    found.extend(entries.into_iter().filter(is_wanted));
                    next
                }
                DecodedRecord::Closed { next } => next,
                DecodedRecord::End => break true,
                // A damaged record may have replaced some of the entries.
                _ => break false,
            };
        };
        if is_intact && found.iter().map(|entry| entry.index).eq(self.indexes.clone()) {
            return Ok(found);
        }
        let position = format!("{}/{} at byte {}", self.disk.place(), self.name, position.offset);
        let detail = format!("it lacks entries of {} to {}", self.indexes.start(), self.indexes.end());
        Err(Error::Damaged { place: position, detail })
    }
}

impl Wal {
    /// Removes the segments without entries above `through` from the log. Those that `retention` asks for are kept.
    ///
    /// # Errors
    /// I/O errors.
    pub(crate) fn cut_retaining(
        &mut self,
        through: LogIndex,
        retention: Option<Retention>,
    ) -> Result<(), Error> {
        self.ensure_writable()?;
        while self.segments.len() > 1 && self.segments[0].last_index <= through.0 {
            let cut = self.cut_oldest(retention);
            self.fail_on(cut)?;
        }
        let trimmed = self.trim_kept(retention, MAX_REMOVED_AT_ONCE);
        self.fail_on(trimmed)
    }

    /// Bytes of the kept segments.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.kept.iter().map(|segment| segment.bytes as u64).sum()
    }

    /// The oldest entry that `read_of` finds. All later ones are there, too.
    pub(crate) fn oldest_entry(&self) -> Option<LogIndex> {
        self.readable()
            .map(|(segment, _)| segment.first_index)
            .filter(|first| *first != NO_ENTRY)
            .min()
            .map(LogIndex)
    }

    /// The read of the segment that has entry `index`. It ends with the committed entry `through` at the latest.
    pub(crate) fn plan_read(&self, index: LogIndex, through: LogIndex) -> Option<SegmentRead> {
        // A later segment replaces all entries from its first index on.
        let mut last = through.0;
        for (segment, is_kept) in self.readable().rev() {
            if segment.first_index <= index.0 {
                let name = if is_kept { segment.name() } else { segment_name(segment.id) };
                let (disk, indexes) = (self.disk.clone(), segment.first_index..=last);
                let end = (segment.id == self.current().id).then_some(self.offset);
                return Some(SegmentRead { disk, owner: self.owner, id: segment.id, name, indexes, end });
            }
            last = last.min(segment.first_index.saturating_sub(1));
        }
        None
    }

    /// Gives up the segment of a failed read, and all older ones. Returns `false` without doing so if the segment was
    /// renamed or removed during the read, which explains the failure.
    pub(crate) fn drop_unreadable(&mut self, failed: &SegmentRead) -> bool {
        let current = self.plan_read(LogIndex(*failed.indexes.start()), LogIndex(*failed.indexes.end()));
        let is_same = current.is_some_and(|current| current.name == failed.name);
        if is_same {
            self.readable_from = failed.id + 1;
        }
        is_same
    }

    /// Finds the kept segments at a start. They count only as far as their ids lead to the log without a gap.
    pub(super) fn find_kept(&mut self) -> Result<(), Error> {
        let mut found: Vec<_> =
            self.disk.list()?.iter().filter_map(|name| KeptSegment::parse_name(name)).collect();
        found.sort_unstable_by_key(|segment| segment.id);
        let mut next = self.segments.front().map(|oldest| oldest.id);
        let mut kept = VecDeque::new();
        for mut segment in found.into_iter().rev() {
            if next.is_some() && segment.id.checked_add(1) == next {
                segment.bytes = usize::try_from(self.disk.length(&segment.name())?).unwrap_or(0);
                kept.push_front(segment);
                next = Some(segment.id);
            } else {
                self.disk.remove(&segment.name())?;
            }
        }
        self.kept = kept;
        // On a full disk, the store needs this space to open.
        self.trim_kept(Some(Retention { from: LogIndex(0), max_bytes: u64::MAX }), usize::MAX)
    }

    /// Frees space for the log itself. Returns whether there was any.
    pub(super) fn evict_kept(&mut self) -> Result<bool, Error> {
        let had_kept = !self.kept.is_empty();
        let trimmed = self.trim_kept(None, MAX_REMOVED_AT_ONCE);
        self.fail_on(trimmed).map(|()| had_kept)
    }

    /// The segments that may be read, oldest first, and whether each is a kept one.
    fn readable(&self) -> impl DoubleEndedIterator<Item = (KeptSegment, bool)> {
        let kept = self.kept.iter().map(|segment| (*segment, true));
        let live = self.segments.iter().map(|segment| {
            (KeptSegment { id: segment.id, first_index: segment.first_index, bytes: segment.bytes }, false)
        });
        kept.chain(live).filter(|(segment, _)| segment.id >= self.readable_from)
    }

    fn cut_oldest(&mut self, retention: Option<Retention>) -> Result<(), Error> {
        let segment = self.segments.pop_front().expect("the log has two segments");
        let name = segment_name(segment.id);
        // After a crash, nothing would tell that the kept segments before this one were given up.
        let follows_readable = self.kept.front().map_or(segment.id, |oldest| oldest.id) >= self.readable_from;
        let is_needed =
            retention.is_some_and(|needed| segment.last_index >= needed.from.0 || !self.kept.is_empty());
        if is_needed && follows_readable {
            let kept = KeptSegment { id: segment.id, first_index: segment.first_index, bytes: segment.bytes };
            self.disk.rename(&name, &kept.name())?;
            self.kept.push_back(kept);
        } else {
            self.readable_from = self.readable_from.max(segment.id + 1);
            self.discard(&name, segment.bytes)?;
        }
        // One segment at a time: a crash must not leave an older segment without its successor.
        self.disk.sync_directory()
    }

    /// Removes up to `limit` kept segments that are not needed, or that take too much space. The oldest go first.
    fn trim_kept(&mut self, retention: Option<Retention>, limit: usize) -> Result<(), Error> {
        let mut removed = 0;
        while removed < limit
            && let Some(oldest) = self.kept.front().copied()
            && !retention.is_some_and(|retention| self.keeps_oldest(retention))
        {
            self.kept.pop_front();
            match self.discard(&oldest.name(), oldest.bytes) {
                // An operator may delete kept segments at any time.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                discarded => discarded?,
            }
            removed += 1;
        }
        // A spare segment must not get its old name back.
        if removed > 0 { self.disk.sync_directory() } else { Ok(()) }
    }

    fn keeps_oldest(&self, retention: Retention) -> bool {
        let free = self.disk.free_bytes().map_or(u64::MAX, |free| free.saturating_sub(FREE_BYTES_RESERVE));
        self.kept.front().is_some_and(|oldest| oldest.id >= self.readable_from)
            && self.readable().skip(1).all(|(later, _)| later.first_index > retention.from.0)
            && self.kept_bytes() <= retention.max_bytes.min(free)
    }
}
