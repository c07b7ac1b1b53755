//! The sum over all leases, which members compare. Its rule must not change, because releases compare it with each other.
//! It leaves out what may differ between healthy members that came from etcd: checkpoints, short TTLs, and the leases
//! that stand in for missing ones. The keys of a lease are part of HashKV.

use super::{Leases, MISSING_TTL};
use crate::base::ids::{LeaseId, LogIndex};
use crate::base::recent_checksums::RecentChecksums;
use crate::storage::checksum::mix_bits;

/// Each member of etcd raises a TTL to 1.5 times its own election timeout, which is at most 50 seconds.
const MAX_RAISED_TTL: i64 = 75;

/// The share of one lease in the sum.
pub(super) fn contribution(id: LeaseId, ttl: i64) -> u64 {
    if ttl == MISSING_TTL {
        return 0;
    }
    mix_bits(id.0.cast_unsigned() ^ mix_bits(ttl.max(MAX_RAISED_TTL).cast_unsigned()))
}

impl Leases {
    /// Notes that the leases were loaded as of this entry.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        let inner = &mut *self.0.lock();
        inner.checksum =
            inner.leases.iter().map(|(id, lease)| contribution(*id, lease.ttl)).fold(0, u64::wrapping_add);
        inner.checksums = RecentChecksums::starting_at(index, inner.checksum);
    }

    /// Notes that this entry has granted or revoked a lease.
    pub(crate) fn record_checksum(&self, index: LogIndex) {
        let inner = &mut *self.0.lock();
        inner.checksums.record(index, inner.checksum);
    }

    /// See `RecentSums::after`.
    pub(crate) fn checksum_after(&self, index: LogIndex) -> Option<u64> {
        self.0.lock().checksums.after(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_stable_and_ignores_harmless_differences() {
        for (short, missing) in [(2, 8), (15, 9)] {
            let leases = Leases::default();
            for (id, ttl) in [(1, short), (2, 3600), (3, 100), (missing, 100)] {
                leases.grant(LeaseId(id), ttl).expect("granted");
            }
            leases.0.lock().leases.get_mut(&LeaseId(missing)).expect("it exists").ttl = MISSING_TTL;
            leases.start_checksums(LogIndex(1));
            leases.checkpoint(LeaseId(2), short);
            leases.revoke(LeaseId(3)).expect("revoked");
            leases.record_checksum(LogIndex(2));
            assert_eq!(leases.checksum_after(LogIndex(2)), Some(0x5acc_fb5a_cf4d_9fe1));
        }
    }
}
