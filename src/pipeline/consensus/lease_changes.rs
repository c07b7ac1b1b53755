//! Tracks the indexes at which the leader's raft log grants or revokes leases. A leader announces a commit before it
//! applies the entry, so a follower may acknowledge a change to a client before the leader's lease table has it. The
//! loop therefore records each change before it sends any message about it. Lease expiries, and renewals that skip the
//! read barrier, consult this record.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::ids::{LeaseId, LogIndex};
use crate::state::command::LeaseChange;

/// Leases are hashed into this many slots, which bounds memory use. Until a change is applied, other leases in its slot
/// need a read barrier to renew, and their expiry waits for the next check.
const SLOTS: u64 = 1024;

#[derive(Debug, Default)]
pub(super) struct LeaseChanges {
    pub grants: Slots,
    pub revocations: Slots,
}

/// For each slot of the lease hash table, the raft index of the newest recorded change.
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

    /// Forgets all changes when this member stops leading. The next leader may overwrite the recorded entries, and a
    /// lease would then wait for an index that an idle cluster never reaches.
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
    /// Returns an upper bound on the index of the newest recorded change to `lease`.
    pub fn newest(&self, lease: LeaseId) -> LogIndex {
        LogIndex(self.slot(lease).load(Ordering::Acquire))
    }

    /// Returns the slot of `lease`. The ID is hashed, because clients may choose IDs that differ only in their high
    /// bits. The hash has no random key, which keeps simulations repeatable.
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
            // 32 of 1024 slots are occupied, so about 16 of these 512 leases collide with a revoked one.
            let delayed = (33..=544).filter(is_delayed).count();
            assert!(delayed < 50, "{delayed} leases are delayed if the IDs are multiples of {step}");
        }
    }
}
