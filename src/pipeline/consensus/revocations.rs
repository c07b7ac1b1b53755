//! The positions at which a leader's log revokes leases. A leader announces a commit before it applies the entry, so a
//! follower may acknowledge a revocation while the leader still has the lease. The loop notes each revocation before
//! any message about it leaves. Expiries, and renewals without a read barrier, look it up.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::ids::{LeaseId, LogIndex};

/// Leases share this many slots, which bounds the memory. Sharing costs at most a needless barrier.
const SLOTS: u64 = 1024;

/// The index of the newest revocation in each slot.
#[derive(Debug)]
pub(super) struct Revocations(Box<[AtomicU64]>);

impl Default for Revocations {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Revocations {
    pub fn note(&self, lease: LeaseId, index: LogIndex) {
        self.slot(lease).fetch_max(index.0, Ordering::Release);
    }

    /// Called when the leadership ends. The next leader may remove noted entries from the log, and a lease would then wait
    /// for an index that nobody writes.
    pub fn clear(&self) {
        self.0.iter().for_each(|slot| slot.store(0, Ordering::Release));
    }

    /// No noted entry after this one revokes the lease.
    pub fn newest(&self, lease: LeaseId) -> LogIndex {
        LogIndex(self.slot(lease).load(Ordering::Acquire))
    }

    fn slot(&self, lease: LeaseId) -> &AtomicU64 {
        &self.0[(lease.0.unsigned_abs() % SLOTS) as usize]
    }
}
