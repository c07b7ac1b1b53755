//! Disk space for the log: reservations for new entries, and the state of a full disk.

use super::{RaftLog, size_of};
use crate::base::ids::LogIndex;
use crate::storage::Error;
use crate::storage::wal::Shortage;

impl RaftLog {
    /// Reserves space for an entry of `bytes`. Raft cannot take an entry back, so a write that fails later stops the
    /// process. A full disk that is noticed here only refuses the proposal.
    ///
    /// # Errors
    /// `Full`, which changes nothing. A fault of the disk.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        self.wal.reserve(bytes)
    }

    /// The same for an entry that frees space, or that other members have. It may use the space that is kept for a full
    /// disk.
    ///
    /// # Errors
    /// `Full`, which changes nothing. A fault of the disk.
    pub fn reserve_with_spares(&mut self, bytes: usize) -> Result<(), Error> {
        self.wal.reserve_with_spares(bytes)
    }

    pub(crate) fn reserved_bytes(&self) -> usize {
        self.wal.reserved_bytes()
    }

    /// See `Wal::release`.
    pub(in super::super) fn release(&mut self) -> Result<(), Error> {
        self.wal.release()
    }

    /// See `Wal::full_disk_reserve_bytes`.
    pub(in super::super) fn full_disk_reserve_bytes(&self) -> u64 {
        self.wal.full_disk_reserve_bytes()
    }

    /// Whether the entries after `index` exceed `max_bytes`, or some of them are no longer in memory.
    pub(in super::super) fn exceeds_after(&self, index: LogIndex, max_bytes: u64) -> bool {
        let mut later = self.entries.iter().rev().take_while(|entry| entry.index > index.0);
        let bytes_left = later.try_fold(max_bytes, |left, entry| left.checked_sub(size_of(entry) as u64));
        index < self.base.index || bytes_left.is_none()
    }

    /// Whether the log has recently refused an entry for lack of space.
    pub fn is_full(&self) -> bool {
        self.wal.is_full()
    }

    /// See `Wal::shortage`.
    pub(in super::super) fn shortage(&mut self) -> Option<Shortage> {
        self.wal.shortage()
    }
}
