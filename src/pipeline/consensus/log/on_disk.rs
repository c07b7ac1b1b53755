//! Serves lagging members with committed entries that are no longer in memory but are retained in WAL segments. Raft
//! never blocks on the disk here: it is told that the entries are temporarily unavailable, while another thread reads
//! their segment.

use std::cell::Cell;

use raft::StorageError;
use raft::eraftpb::Entry;

use super::{RaftLog, to_raft};
use crate::base::ids::LogIndex;
use crate::storage::Error;
use crate::storage::wal::{Retention, SegmentRead, WalEntry};

/// The typical number of entries that stay in memory for members that lag slightly.
const USUAL_ENTRIES: usize = 5000;

#[derive(Default)]
pub(super) struct EntriesOnDisk {
    /// The oldest entry that raft can see, if it precedes the entries in memory. Raft gets only its term.
    oldest: Option<LogIndex>,
    /// The entries of the WAL segments that are being sent to lagging members. Each inner list is contiguous and not
    /// empty.
    loaded: Vec<Vec<WalEntry>>,
    /// Raft has asked for an entry that is not yet loaded from its WAL segment. In a cell, because raft asks through a
    /// shared reference.
    has_missed: Cell<bool>,
}

/// A pending read of one WAL segment for a lagging member. It may run on any thread.
pub struct LogRead(SegmentRead);

/// The result of a [`LogRead`].
pub struct FinishedLogRead {
    read: SegmentRead,
    entries: Result<Vec<WalEntry>, Error>,
}

impl LogRead {
    /// Reads the segment, blocking the calling thread.
    pub fn run(self) -> FinishedLogRead {
        FinishedLogRead { entries: self.0.run(), read: self.0 }
    }
}

impl EntriesOnDisk {
    /// Returns the entries from `index` to the end of their WAL segment, if that segment is loaded.
    fn from(&self, index: u64) -> Option<&[WalEntry]> {
        self.loaded.iter().find_map(|segment| {
            let offset = usize::try_from(index.checked_sub(segment.first()?.index)?).ok()?;
            segment.get(offset..).filter(|rest| !rest.is_empty())
        })
    }

    /// The term of an entry, or 0 if it is not loaded. Raft uses 0 for every term that it does not know.
    pub fn term(&self, index: u64) -> u64 {
        self.from(index).map_or(0, |entries| entries[0].term)
    }

    /// Returns about `max_bytes` of entries, starting at `low`. Entry `low - 1` must also be loaded, because an append
    /// carries its term.
    pub fn entries(&self, low: u64, high: u64, max_bytes: Option<u64>) -> raft::Result<Vec<Entry>> {
        let Some(loaded) = self.from(low - 1).and(self.from(low)) else {
            self.has_missed.set(true);
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        };
        let mut bytes = 0;
        let may_fit = loaded.iter().take_while(|entry| {
            let fits = entry.index < high && max_bytes.is_none_or(|limit| bytes <= limit);
            bytes += entry.data.len() as u64;
            fits
        });
        // An entry of an unknown kind makes raft send a snapshot.
        let entries: Option<Vec<Entry>> = may_fit.map(|entry| to_raft(entry.clone()).ok()).collect();
        let mut entries = entries.ok_or(raft::Error::Store(StorageError::Compacted))?;
        raft::util::limit_size(&mut entries, max_bytes);
        Ok(entries)
    }
}

impl RaftLog {
    /// Returns the index just before the first entry that raft can send. A member whose log reaches this index needs no
    /// snapshot.
    pub(in super::super) fn oldest_offered(&self) -> LogIndex {
        self.on_disk.oldest.unwrap_or(self.base.index)
    }

    /// Returns the lowest index from which a member could catch up without a snapshot, using the entries in memory and
    /// all WAL segments that are still on disk.
    pub(in super::super) fn oldest_available(&self) -> LogIndex {
        self.wal.oldest_entry().map_or(self.base.index, |oldest| oldest.min(self.base.index))
    }

    /// Returns the index just before the first entry in memory.
    pub(in super::super) fn base(&self) -> LogIndex {
        self.base.index
    }

    /// Returns the size of the WAL segments that are retained only for lagging members.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.wal.kept_bytes()
    }

    /// Truncates the WAL through `through`, except for the segments that `retention` keeps. The entries in memory may
    /// start after `through`: a received snapshot replaces them immediately, but the WAL record of that snapshot must
    /// remain until the store has switched to it.
    pub(super) fn cut_disk(&mut self, through: LogIndex, retention: Option<Retention>) -> Result<(), Error> {
        // Release excess capacity: startup or a catch-up may have loaded a hundred times the usual number of entries.
        if self.entries.capacity() > 4 * self.entries.len().max(USUAL_ENTRIES) {
            self.entries.shrink_to(2 * self.entries.len());
        }
        let retention = retention.filter(|needed| needed.from < self.base.index);
        self.wal.cut(through.min(self.base.index), retention)?;
        self.on_disk.oldest = retention.map(|needed| needed.from.max(self.oldest_available()));
        Ok(())
    }

    /// Returns whether raft has requested an entry that is not loaded since the last call, and clears that flag.
    pub(in super::super) fn take_miss(&mut self) -> bool {
        self.on_disk.has_missed.take()
    }

    /// Returns the segment read that is needed before an append can start at entry `next`, if any.
    pub(in super::super) fn read_for(&self, next: LogIndex) -> Option<LogRead> {
        if next <= self.oldest_offered() || next > self.base.index {
            return None;
        }
        let missing = [next.0, next.0 - 1].into_iter().find(|index| self.on_disk.from(*index).is_none())?;
        self.wal.plan_read(LogIndex(missing), self.base.index).map(LogRead)
    }

    pub(in super::super) fn finish_read(&mut self, finished: FinishedLogRead) {
        match finished.entries {
            Ok(entries) => {
                // Replace any earlier copy of this segment. The newest segment is read again when more of its entries
                // have left memory.
                let first = entries.first().map(|first| first.index);
                self.on_disk.loaded.retain(|segment| segment.first().map(|first| first.index) != first);
                self.on_disk.loaded.push(entries);
            }
            Err(error) if self.wal.drop_unreadable(&finished.read) => {
                tracing::warn!(%error, "cannot read old WAL entries: members that need them will receive a snapshot");
                let available = self.oldest_available();
                self.on_disk.oldest = self.on_disk.oldest.map(|oldest| oldest.max(available));
            }
            Err(error) => tracing::debug!(%error, "a WAL segment was moved while it was read"),
        }
    }

    #[cfg(test)]
    pub(in super::super) fn has_loaded_segments(&self) -> bool {
        !self.on_disk.loaded.is_empty()
    }

    /// Frees each loaded segment for which `is_needed`, given the segment's first and last index, returns `false`.
    pub(in super::super) fn unload(&mut self, is_needed: impl Fn(u64, u64) -> bool) {
        self.on_disk.loaded.retain(|segment| is_needed(segment[0].index, segment[segment.len() - 1].index));
    }
}
