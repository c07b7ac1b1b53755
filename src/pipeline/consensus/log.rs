//! The raft log, as an implementation of `raft::Storage`. Recent entries are held in memory, and all entries are
//! written to the WAL. This module owns the range of entries that is kept, and never interprets their commands.

mod on_disk;
mod reconcile;
mod space;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

use super::entry_checksum::EntryChecksum;
use super::message::set_data;
use crate::base::clock::Clock;
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::base::memory;
use crate::state::members::Membership;
use crate::storage::Error;
use crate::storage::wal::{self, Retention, Wal, WalContent, WalEntry};
use on_disk::EntriesOnDisk;
pub(super) use reconcile::base_of;

pub use on_disk::{FinishedLogRead, LogRead};
pub(crate) use reconcile::check_wal_matches_store;

/// The position from which all members of a new cluster start, as if they had applied an entry there. No log holds that
/// entry, so a member that joins later first needs a snapshot.
pub const BEGINNING: LogPosition = LogPosition { index: LogIndex(1), term: Term(1) };

/// The maximum bytes of entries that stay in memory for lagging members.
const MAX_CATCH_UP_BYTES: usize = 64 << 20;

/// Histograms of the durations of WAL writes and fsyncs, in seconds.
#[derive(Clone)]
pub struct LogTimers {
    pub write: prometheus::Histogram,
    pub flush: prometheus::Histogram,
}

/// The storage that raft reads its entries, its hard state and its snapshots from.
pub struct RaftLog {
    wal: Wal,
    timers: LogTimers,
    /// The number of WAL fsyncs since startup, and their total seconds.
    flushes: (u64, f64),
    /// The position just before the first entry in memory. Raft still queries its term.
    base: LogPosition,
    entries: VecDeque<Entry>,
    /// Bytes of the entries in memory.
    bytes: usize,
    on_disk: EntriesOnDisk,
    hard_state: HardState,
    /// The commit index in the last WAL record.
    written_commit: u64,
    /// Whether all appended entries, and the current term and vote, are fsynced.
    is_flushed: bool,
    conf_state: ConfState,
    /// The ID of a member, and a snapshot that is ready to be sent to it.
    offer: Option<(u64, Snapshot)>,
    /// The members that need a snapshot. In a cell, because raft asks for snapshots through a shared reference.
    snapshot_wanted_by: RefCell<BTreeSet<u64>>,
}

impl RaftLog {
    /// Loads the entries of the write-ahead log. `applied` is the newest entry that the store contains.
    ///
    /// # Errors
    /// Fails if the WAL and the store contradict each other, which means that one is damaged or belongs to another
    /// member.
    pub fn new(
        mut wal: Wal,
        content: WalContent,
        applied: LogPosition,
        members: &Membership,
        timers: LogTimers,
    ) -> Result<Self, Error> {
        check_wal_matches_store(&content, applied)?;
        wal.repair()?;
        let mut hard_state = HardState::default();
        hard_state.term = content.hard_state.term.max(applied.term.0);
        hard_state.vote = content.hard_state.vote;
        let base = base_of(&content, applied);
        let kept = content.entries.into_iter().filter(|entry| entry.index > base.index.0);
        let entries = kept.map(to_raft).collect::<Result<VecDeque<_>, _>>()?;
        let last = entries.back().map_or(applied.index.0, |entry: &Entry| entry.index);
        // A new commit index is only written with the next record, so the stored one may be behind the store.
        hard_state.commit = content.hard_state.commit.clamp(applied.index.0, last);
        let bytes = entries.iter().map(size_of).sum();
        Ok(Self {
            wal,
            timers,
            flushes: (0, 0.0),
            base,
            entries,
            bytes,
            on_disk: EntriesOnDisk::default(),
            written_commit: hard_state.commit,
            is_flushed: true,
            hard_state,
            conf_state: conf_state(members),
            offer: None,
            snapshot_wanted_by: RefCell::default(),
        })
    }

    /// Initializes the WAL of a member of a new cluster.
    ///
    /// # Errors
    /// Disk errors.
    pub fn bootstrap(wal: &mut Wal) -> Result<(), Error> {
        let (term, commit) = (BEGINNING.term.0, BEGINNING.index.0);
        wal.append(Some(wal::HardState { term, vote: 0, commit }), &[])?;
        wal.flush()
    }

    /// Writes the hard state and the entries of a `Ready` to the WAL. They are durable after `flush`. If only the
    /// commit index changed, it is written with the next record instead.
    ///
    /// # Errors
    /// Disk errors.
    pub fn append(&mut self, hard_state: Option<&HardState>, entries: &[Entry]) -> Result<(), Error> {
        let mut has_new_term_or_vote = false;
        if let Some(new) = hard_state {
            has_new_term_or_vote = self.has_new_term_or_vote(new);
            self.hard_state = new.clone();
        }
        if entries.is_empty() && !has_new_term_or_vote {
            return Ok(());
        }
        let records: Vec<WalEntry> = entries.iter().map(from_raft).collect();
        let HardState { term, vote, commit, .. } = self.hard_state;
        let timer = self.timers.write.start_timer();
        self.wal.append(Some(wal::HardState { term, vote, commit }), &records)?;
        timer.observe_duration();
        (self.written_commit, self.is_flushed) = (commit, false);
        if let Some(first) = entries.first() {
            // A new leader may overwrite the uncommitted end of the log.
            let keep = usize::try_from(first.index - self.base.index.0 - 1).expect("indexes in memory fit");
            self.bytes -= self.entries.range(keep.min(self.entries.len())..).map(size_of).sum::<usize>();
            self.entries.truncate(keep);
            for entry in entries {
                let mut entry = entry.clone();
                if is_change(&entry) {
                    // Raft reads a membership change's `data` only when it is proposed. The command batch is in
                    // `context`.
                    entry.data = bytes::Bytes::new();
                }
                self.bytes += size_of(&entry);
                self.entries.push_back(entry);
            }
        }
        Ok(())
    }

    /// Discards all entries, and durably records that the log continues after a received snapshot at `position`.
    ///
    /// # Errors
    /// Disk errors.
    pub fn begin_after(&mut self, position: LogPosition, members: &Membership) -> Result<(), Error> {
        self.hard_state.commit = position.index.0;
        self.hard_state.term = self.hard_state.term.max(position.term.0);
        let HardState { term, vote, commit, .. } = self.hard_state;
        self.wal.begin_after(wal::HardState { term, vote, commit }, position)?;
        self.wal.flush()?;
        self.entries.clear();
        self.written_commit = commit;
        self.bytes = 0;
        self.on_disk = EntriesOnDisk::default();
        self.base = position;
        self.conf_state = conf_state(members);
        Ok(())
    }

    /// Sets the membership, in raft's form, after a committed change.
    pub fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    /// Removes and returns the ID of a member that needs a snapshot, because the log no longer has its next entry.
    pub fn take_snapshot_request(&mut self) -> Option<u64> {
        self.snapshot_wanted_by.get_mut().pop_first()
    }

    /// Offers a snapshot that is ready to be sent to a member.
    pub fn offer(&mut self, to: u64, position: LogPosition, members: &Membership) {
        self.offer = Some((to, snapshot_of(position, members)));
    }

    /// Withdraws the offered snapshot, after its transfer has ended.
    pub fn withdraw(&mut self) {
        self.offer = None;
    }

    /// Fsyncs the WAL.
    ///
    /// # Errors
    /// Disk errors. No write may be acknowledged after one.
    pub fn flush(&mut self) -> Result<(), Error> {
        let started = self.clock().now();
        self.wal.flush()?;
        let seconds = (self.clock().now() - started).as_secs_f64();
        self.timers.flush.observe(seconds);
        self.is_flushed = true;
        self.flushes = (self.flushes.0 + 1, self.flushes.1 + seconds);
        Ok(())
    }

    /// Returns the number of WAL fsyncs since startup, and their total seconds.
    pub(super) fn flushes(&self) -> (u64, f64) {
        self.flushes
    }

    pub(super) fn clock(&self) -> &Clock {
        &self.wal.clock
    }

    /// Checks whether all entries are fsynced, along with either the given term and vote or a later term.
    pub(super) fn has_flushed(&self, term: u64, vote: u64) -> bool {
        let stored = &self.hard_state;
        self.is_flushed && (stored.term > term || (stored.term, stored.vote) == (term, vote))
    }

    pub(super) fn written_commit(&self) -> LogIndex {
        LogIndex(self.written_commit)
    }

    /// Checks whether `new` changes the term or the vote. If so, messages must wait for the fsync, because a member
    /// that forgets its vote in a crash could vote twice in one term.
    pub fn has_new_term_or_vote(&self, new: &HardState) -> bool {
        new.term != self.hard_state.term || new.vote != self.hard_state.vote
    }

    /// Checks whether raising the commit index to `commit` commits a membership change. `new` holds entries that are
    /// not yet in the log.
    pub fn commits_change(&self, commit: LogIndex, new: &[Entry]) -> bool {
        let old_commit = self.hard_state.commit;
        let offset = |index: u64| {
            let offset =
                usize::try_from(index.saturating_sub(self.base.index.0)).expect("indexes in memory fit");
            offset.min(self.entries.len())
        };
        let (first, end) = (offset(old_commit), offset(commit.0));
        let mut in_memory = self.entries.range(first.min(end)..end);
        let is_newly_committed = |entry: &&Entry| entry.index > old_commit && entry.index <= commit.0;
        in_memory.any(is_change) || new.iter().filter(is_newly_committed).any(is_change)
    }

    /// Sets the commit index, which is written with the next record.
    pub fn set_commit(&mut self, commit: LogIndex) {
        self.hard_state.commit = commit.0;
    }

    /// Writes the commit index to the WAL and fsyncs it.
    ///
    /// # Errors
    /// Disk errors.
    pub fn flush_commit(&mut self) -> Result<(), Error> {
        let HardState { term, vote, commit, .. } = self.hard_state;
        self.wal.append(Some(wal::HardState { term, vote, commit }), &[])?;
        self.written_commit = commit;
        self.flush()
    }

    /// Truncates the log, removing the entries up to and including `through`.
    ///
    /// # Errors
    /// Disk errors.
    pub fn cut(&mut self, through: LogIndex) -> Result<(), Error> {
        if through <= self.base.index {
            return Ok(());
        }
        self.cut_keeping(through, None)
    }

    /// Removes the entries up to and including `through` from memory, and from disk unless `retention` keeps them.
    pub(super) fn cut_keeping(
        &mut self,
        through: LogIndex,
        retention: Option<Retention>,
    ) -> Result<(), Error> {
        while let Some(first) = self.entries.front()
            && first.index <= through.0
        {
            self.base = LogPosition { index: LogIndex(first.index), term: Term(first.term) };
            self.bytes -= size_of(first);
            self.entries.pop_front();
        }
        self.cut_disk(through, retention)
    }

    /// Returns the last entry that truncation may remove. All entries through `done` are applied and durable in the
    /// store. The last `catch_up` of them stay for lagging members, unless they need too much memory.
    pub fn cut_point(&self, done: LogIndex, catch_up: u64) -> LogIndex {
        let mut cut = done.0.saturating_sub(catch_up);
        let (mut bytes, max_bytes) = (self.bytes, memory::part(32, MAX_CATCH_UP_BYTES));
        if bytes <= max_bytes {
            return LogIndex(cut);
        }
        for entry in &self.entries {
            if entry.index > done.0 || (entry.index > cut && bytes <= max_bytes) {
                break;
            }
            bytes -= size_of(entry);
            cut = cut.max(entry.index);
        }
        LogIndex(cut)
    }

    /// Returns the entry at `index`, if it is in memory.
    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.base.index.0 + 1)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns the checksum of the newest non-empty entry at or before `index`, or `None` if no such entry is in
    /// memory.
    pub fn checksum_before(&self, index: LogIndex) -> Option<EntryChecksum> {
        let count = usize::try_from(index.0.saturating_sub(self.base.index.0)).unwrap_or(usize::MAX);
        let candidates = self.entries.range(..count.min(self.entries.len()));
        candidates.rev().find_map(EntryChecksum::of)
    }

    /// Bytes of the entries in memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Closes the WAL cleanly, so that the next startup knows that no records are missing.
    ///
    /// # Errors
    /// Disk errors.
    pub fn close(&mut self) -> Result<(), Error> {
        self.wal.close()
    }

    /// Returns the bytes written to the WAL since startup.
    pub fn bytes_written(&self) -> u64 {
        self.wal.bytes_written()
    }

    /// The index of the last entry.
    fn last(&self) -> u64 {
        self.base.index.0 + self.entries.len() as u64
    }
}

fn from_raft(entry: &Entry) -> WalEntry {
    let kind = match entry.entry_type {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    };
    let data = if kind == 0 { &entry.data } else { &entry.context };
    WalEntry { index: entry.index, term: entry.term, kind, data: data.clone() }
}

fn to_raft(stored: WalEntry) -> Result<Entry, Error> {
    let WalEntry { index, term, kind, data } = stored;
    let is_change = match kind {
        0 => false,
        2 => true,
        kind => {
            let detail = format!("it has type {kind}, which this version does not support");
            return Err(Error::Damaged { location: format!("log entry {index}"), detail });
        }
    };
    let mut entry = Entry { index, term, ..Entry::default() };
    set_data(&mut entry, is_change, data);
    Ok(entry)
}

pub(super) fn is_change(entry: &Entry) -> bool {
    entry.entry_type != EntryType::EntryNormal
}

fn size_of(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + std::mem::size_of::<Entry>()
}

/// Builds raft's form of a snapshot, which holds only the metadata.
pub(super) fn snapshot_of(position: LogPosition, members: &Membership) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (position.index.0, position.term.0);
    metadata.set_conf_state(conf_state(members));
    snapshot
}

fn conf_state(members: &Membership) -> ConfState {
    ConfState { voters: members.voters(), learners: members.learners(), ..ConfState::default() }
}

impl raft::Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let first = self.base.index.0 + 1;
        if low < first {
            return match low > self.oldest_offered().0 {
                true => self.on_disk.entries(low, high, max_size.into()),
                false => Err(raft::Error::Store(StorageError::Compacted)),
            };
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let offset = |index: u64| usize::try_from(index - first).expect("indexes in memory fit");
        // Raft requests all remaining entries but uses at most `max_size` bytes, so avoid cloning the excess.
        let (max_bytes, mut bytes) = (max_size.into(), 0);
        let may_fit = self.entries.range(offset(low)..offset(high)).take_while(|entry| {
            let fits = max_bytes.is_none_or(|max_bytes| bytes <= max_bytes);
            bytes += entry.data.len() as u64;
            fits
        });
        let mut entries = may_fit.cloned().collect();
        raft::util::limit_size(&mut entries, max_bytes);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.index.0 {
            return Ok(self.base.term.0);
        }
        if index < self.base.index.0 {
            return match index >= self.oldest_offered().0 {
                true => Ok(self.on_disk.term(index)),
                false => Err(raft::Error::Store(StorageError::Compacted)),
            };
        }
        let offset = usize::try_from(index - self.base.index.0 - 1).expect("indexes in memory fit");
        self.entries.get(offset).map(|entry| entry.term).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.oldest_offered().0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the snapshot offered to member `to`. If there is none, records the request for `take_snapshot_request`.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        match &self.offer {
            // The log must still have all entries after the snapshot.
            Some((offered_to, snapshot))
                if *offered_to == to && snapshot.get_metadata().index >= self.oldest_offered().0 =>
            {
                Ok(snapshot.clone())
            }
            _ => {
                self.snapshot_wanted_by.borrow_mut().insert(to);
                Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

#[cfg(test)]
mod tests;
