//! The positions at which a leader's log grants or revokes leases. A leader announces a commit before it applies the
//! entry, so a follower may acknowledge a change that the leader's table of leases lacks. The loop notes each change
//! before any message about it leaves. Expiries, and renewals without a read barrier, look it up.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::ids::{LeaseId, LogIndex};
use crate::state::command::LeaseChange;

/// Leases share this many slots, which bounds the memory. Until a change is applied, the other leases in its slot need
/// a barrier for a renewal, and their expiry waits for the next check.
const SLOTS: u64 = 1024;

#[derive(Debug, Default)]
pub(super) struct LeaseChanges {
    pub grants: Slots,
    pub revocations: Slots,
}

/// The index of the newest change in each slot.
#[derive(Debug)]
pub(super) struct Slots(Box<[AtomicU64]>);

impl LeaseChanges {
    pub fn record(&self, change: LeaseChange, index: LogIndex) {
        let slot = match change {
            LeaseChange::Grant(lease) => self.grants.slot(lease),
            LeaseChange::Revocation(lease) => self.revocations.slot(lease),
        };
        slot.fetch_max(index.0, Ordering::Release);
    }

    /// Called when the leadership ends. The next leader may remove noted entries from the log, and a lease would then wait
    /// for an index that nobody writes.
    pub fn clear(&self) {
        self.grants.0.iter().chain(&self.revocations.0).for_each(|slot| slot.store(0, Ordering::Release));
    }
}

impl Default for Slots {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Slots {
    /// No noted entry after this one makes such a change to the lease.
    pub fn newest(&self, lease: LeaseId) -> LogIndex {
        LogIndex(self.slot(lease).load(Ordering::Acquire))
    }

    /// Clients may choose IDs that differ only in their high bits, so the ID is hashed. The hash has no random key, which
    /// keeps simulations repeatable.
    fn slot(&self, lease: LeaseId) -> &AtomicU64 {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(lease.0);
        &self.0[(hash % SLOTS) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocations_seldom_delay_other_leases_with_similar_ids() {
        for step in (0..54).map(|shift| 1_i64 << shift).chain([1000, 1_000_000_000]) {
            let (changes, id) = (LeaseChanges::default(), |number| LeaseId(number * step));
            (1..=32).for_each(|number| changes.record(LeaseChange::Revocation(id(number)), LogIndex(7)));
            let is_delayed = |number: &i64| changes.revocations.newest(id(*number)) == LogIndex(7);
            assert_eq!((1..=32).filter(is_delayed).count(), 32);
            // 32 of 1024 slots are taken, so about 16 of these leases share one.
            let delayed = (33..=544).filter(is_delayed).count();
            assert!(delayed < 50, "{delayed} leases are delayed if the IDs are multiples of {step}");
        }
    }
}
