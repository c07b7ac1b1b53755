//! Reserves WAL space for new entries, and reports when the WAL's disk is full.

use super::{RaftLog, size_of};
use crate::base::ids::LogIndex;
use crate::storage::Error;
use crate::storage::wal::Shortage;

impl RaftLog {
    /// Reserves WAL space for an entry of `bytes`. Raft cannot retract an entry, so a later write failure terminates
    /// the process, whereas a full disk detected here only refuses the proposal.
    ///
    /// # Errors
    /// `Full`, which changes nothing, or another disk error.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        self.wal.reserve(bytes)
    }

    /// Reserves WAL space for an entry that frees space or that other members already have. Unlike `reserve`, may use
    /// the preallocated segment that is set aside for a full disk.
    ///
    /// # Errors
    /// `Full`, which changes nothing, or another disk error.
    pub fn reserve_with_spares(&mut self, bytes: usize) -> Result<(), Error> {
        self.wal.reserve_with_spares(bytes)
    }

    pub(crate) fn reserved_bytes(&self) -> usize {
        self.wal.reserved_bytes()
    }

    /// Releases all unused WAL reservations. See `Wal::release`.
    pub(in super::super) fn release(&mut self) -> Result<(), Error> {
        self.wal.release()
    }

    /// Returns the size of the spare WAL segment that is kept for entries that free space on a full disk.
    pub(in super::super) fn full_disk_reserve_bytes(&self) -> u64 {
        self.wal.full_disk_reserve_bytes()
    }

    /// Whether the entries after `index` exceed `max_bytes`, or some of them are no longer in memory.
    pub(in super::super) fn exceeds_after(&self, index: LogIndex, max_bytes: u64) -> bool {
        let mut later = self.entries.iter().rev().take_while(|entry| entry.index > index.0);
        let bytes_left = later.try_fold(max_bytes, |left, entry| left.checked_sub(size_of(entry) as u64));
        index < self.base.index || bytes_left.is_none()
    }

    /// Returns why the WAL is refusing entries, if it is. See `Wal::shortage`.
    pub(in super::super) fn shortage(&mut self) -> Option<Shortage> {
        self.wal.shortage()
    }
}
