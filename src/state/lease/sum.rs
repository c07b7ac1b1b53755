//! The sum over all leases, which members compare. Its rule must not change, because releases compare it with each other.
//! It leaves out what may differ between healthy members that came from etcd: checkpoints, short TTLs, and the leases
//! that stand in for missing ones. The keys of a lease are part of HashKV.

use super::{Leases, MISSING_TTL};
use crate::base::ids::{LeaseId, LogIndex};
use crate::base::recent_sums::RecentSums;
use crate::storage::checksum::spread;

/// Each member of etcd raises a TTL to 1.5 times its own election timeout, which is at most 50 seconds.
const MAX_RAISED_TTL: i64 = 75;

/// The share of one lease in the sum.
pub(super) fn share(id: LeaseId, ttl: i64) -> u64 {
    if ttl == MISSING_TTL {
        return 0;
    }
    spread(id.0.cast_unsigned() ^ spread(ttl.max(MAX_RAISED_TTL).cast_unsigned()))
}

impl Leases {
    /// Notes that the leases were loaded as of this entry.
    pub(crate) fn begin_sums(&self, index: LogIndex) {
        let inner = &mut *self.0.lock();
        inner.sum = inner.leases.iter().map(|(id, lease)| share(*id, lease.ttl)).fold(0, u64::wrapping_add);
        inner.sums = RecentSums::beginning_at(index, inner.sum);
    }

    /// Notes that this entry has granted or revoked a lease.
    pub(crate) fn note_sum(&self, index: LogIndex) {
        let inner = &mut *self.0.lock();
        inner.sums.note(index, inner.sum);
    }

    /// See `RecentSums::after`.
    pub(crate) fn sum_after(&self, index: LogIndex) -> Option<u64> {
        self.0.lock().sums.after(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_is_stable_and_ignores_harmless_differences() {
        for (short, missing) in [(2, 8), (15, 9)] {
            let leases = Leases::default();
            for (id, ttl) in [(1, short), (2, 3600), (3, 100), (missing, 100)] {
                leases.grant(LeaseId(id), ttl).expect("granted");
            }
            leases.0.lock().leases.get_mut(&LeaseId(missing)).expect("it exists").ttl = MISSING_TTL;
            leases.begin_sums(LogIndex(1));
            leases.checkpoint(LeaseId(2), short);
            leases.revoke(LeaseId(3)).expect("revoked");
            leases.note_sum(LogIndex(2));
            assert_eq!(leases.sum_after(LogIndex(2)), Some(0x5acc_fb5a_cf4d_9fe1));
        }
    }
}
