//! Retains truncated WAL segments that lagging members still need. Such a *kept* segment is renamed to `ID-FIRST.kept`,
//! where FIRST is the lowest index written to it. The names alone locate an entry, so startup reads none of these
//! files. Recovery never depends on them: in case of doubt they are removed, and the lagging member gets a snapshot
//! instead.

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
/// WAL segments retained for lagging members may use at most half of the free disk space in excess of this reserve.
const FREE_BYTES_RESERVE: u64 = 256 << 20;
/// Maximum number of segments retained for lagging members that one call removes, because the calling thread also sends
/// heartbeats.
const MAX_REMOVED_AT_ONCE: usize = 4;

/// Specifies which entries should stay readable for lagging members after the WAL is truncated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// The oldest entry that a member still needs.
    pub from: LogIndex,
    /// Maximum total size of the retained segments.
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

/// A prepared read of committed entries from one WAL segment. It can run on any thread, concurrently with writes to the
/// WAL.
pub(crate) struct SegmentRead {
    disk: Arc<dyn Disk>,
    owner: Owner,
    id: u64,
    name: String,
    indexes: RangeInclusive<u64>,
    /// If the segment is still being written, the offset at which its records ended when this read was prepared.
    end: Option<usize>,
}

impl SegmentRead {
    /// Reads the segment and returns the requested entries.
    ///
    /// # Errors
    /// `Damaged` unless the file contains all the entries. I/O errors, including when the segment has been renamed.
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
                // A corrupt record may have overwritten some of the entries found so far, so they cannot be trusted.
                _ => break false,
            };
        };
        if is_intact && found.iter().map(|entry| entry.index).eq(self.indexes.clone()) {
            return Ok(found);
        }
        let position = format!("{}/{} at byte {}", self.disk.location(), self.name, position.offset);
        let detail = format!("it lacks entries of {} to {}", self.indexes.start(), self.indexes.end());
        Err(Error::Damaged { location: position, detail })
    }
}

impl Wal {
    /// Truncates the start of the WAL by removing the oldest segments that have no entry above `through`. Segments that
    /// `retention` covers are retained for lagging members.
    ///
    /// # Errors
    /// I/O errors.
    pub(crate) fn cut(&mut self, through: LogIndex, retention: Option<Retention>) -> Result<(), Error> {
        self.ensure_writable()?;
        while self.segments.len() > 1 && self.segments[0].last_index <= through.0 {
            let cut = self.cut_oldest(retention);
            self.fail_on(cut)?;
        }
        let trimmed = self.trim_kept(retention, MAX_REMOVED_AT_ONCE);
        self.fail_on(trimmed)
    }

    /// Returns the total size of the segments retained for lagging members.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.kept.iter().map(|segment| segment.bytes as u64).sum()
    }

    /// Returns the index of the oldest entry that can be read from the WAL for a lagging member. All later entries are
    /// available too.
    pub(crate) fn oldest_entry(&self) -> Option<LogIndex> {
        self.readable()
            .map(|(segment, _)| segment.first_index)
            .filter(|first| *first != NO_ENTRY)
            .min()
            .map(LogIndex)
    }

    /// Prepares a read of the segment that contains entry `index`, or returns `None` if none does. The read returns no
    /// entry after `through`, which must be committed.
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

    /// Stops serving entries from the segment of a failed read, and from all older segments. Returns `false` and does
    /// nothing if the segment was renamed or removed during the read, which explains the failure.
    pub(crate) fn drop_unreadable(&mut self, failed: &SegmentRead) -> bool {
        let current = self.plan_read(LogIndex(*failed.indexes.start()), LogIndex(*failed.indexes.end()));
        let is_same = current.is_some_and(|current| current.name == failed.name);
        if is_same {
            self.readable_from = failed.id + 1;
        }
        is_same
    }

    /// Finds the segments retained for lagging members at startup. Keeps those whose IDs run up to the WAL's first
    /// segment without a gap, and removes the others.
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
        // Limit the retained segments by the free disk space immediately, because on a full disk, the store needs their
        // space to open.
        self.trim_kept(Some(Retention { from: LogIndex(0), max_bytes: u64::MAX }), usize::MAX)
    }

    /// Removes some retained segments to free space for new WAL records. Returns whether there were any.
    pub(super) fn evict_kept(&mut self) -> Result<bool, Error> {
        let had_kept = !self.kept.is_empty();
        let trimmed = self.trim_kept(None, MAX_REMOVED_AT_ONCE);
        self.fail_on(trimmed).map(|()| had_kept)
    }

    /// Returns the segments whose entries may be sent to other members, oldest first. The flag is `true` for retained
    /// segments.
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
        // Do not retain this segment for lagging members while older retained ones that were given up as unreadable
        // still exist. After a crash, nothing would show that they had been given up.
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
        // Fsync after each segment, so that a crash cannot leave an older segment without its successor.
        self.disk.sync_directory()
    }

    /// Removes up to `limit` retained segments that are no longer needed or take too much space, oldest first.
    fn trim_kept(&mut self, retention: Option<Retention>, limit: usize) -> Result<(), Error> {
        let mut removed = 0;
        while removed < limit
            && let Some(oldest) = self.kept.front().copied()
            && !retention.is_some_and(|retention| self.keeps_oldest(retention))
        {
            self.kept.pop_front();
            match self.discard(&oldest.name(), oldest.bytes) {
                // An operator may delete retained segments at any time.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                discarded => discarded?,
            }
            removed += 1;
        }
        // Fsync the directory, so that a crash cannot restore the old name of a segment that was renamed for reuse.
        if removed > 0 { self.disk.sync_directory() } else { Ok(()) }
    }

    fn keeps_oldest(&self, retention: Retention) -> bool {
        let free = self.disk.free_bytes().map_or(u64::MAX, |free| free.saturating_sub(FREE_BYTES_RESERVE));
        self.kept.front().is_some_and(|oldest| oldest.id >= self.readable_from)
            && self.readable().skip(1).all(|(later, _)| later.first_index > retention.from.0)
            && self.kept_bytes() <= retention.max_bytes.min(free)
    }
}
