//! The checksum over all leases, which members compare to detect divergence. The algorithm must not change, because
//! members of different releases compare it.
//!
//! It omits whatever may differ between healthy members that were migrated from etcd: checkpoints, the exact value of
//! short TTLs, and placeholders for missing leases. The keys attached to a lease are covered by HashKV.

use super::{Leases, MISSING_TTL};
use crate::base::ids::{LeaseId, LogIndex};
use crate::base::recent_checksums::RecentChecksums;
use crate::storage::checksum::mix_bits;

/// TTLs up to this many seconds count as equal. Each etcd member raises a short TTL to 1.5 times its own election
/// timeout, and that timeout is at most 50 seconds.
const MAX_RAISED_TTL: i64 = 75;

/// Returns the value that one lease adds to the checksum.
pub(super) fn contribution(id: LeaseId, ttl: i64) -> u64 {
    if ttl == MISSING_TTL {
        return 0;
    }
    mix_bits(id.0.cast_unsigned() ^ mix_bits(ttl.max(MAX_RAISED_TTL).cast_unsigned()))
}

impl Leases {
    /// Computes the checksum and resets its history after the leases were loaded. `index` is the last entry that they
    /// include.
    pub(crate) fn start_checksums(&self, index: LogIndex) {
        let inner = &mut *self.0.lock();
        inner.checksum =
            inner.leases.iter().map(|(id, lease)| contribution(*id, lease.ttl)).fold(0, u64::wrapping_add);
        inner.checksums = RecentChecksums::starting_at(index, inner.checksum);
    }

    /// Records the current checksum after the entry at `index` has granted or revoked a lease.
    pub(crate) fn record_checksum(&self, index: LogIndex) {
        let inner = &mut *self.0.lock();
        inner.checksums.record(index, inner.checksum);
    }

    /// Returns the lease checksum after the applied entry at `index`, or `None` if that entry is too old.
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
