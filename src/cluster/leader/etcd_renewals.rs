//! Handles lease renewals that etcd members forward to a Decklog leader. etcd forwards the renewals of a stream one at
//! a time, so a read barrier for each would limit the stream to one renewal per fsync, and its leases would expire.
//! Instead, one barrier covers all renewals for a short time.
//!
//! This never makes a lease expire early: a newer leader is elected after the barrier started, and then extends all
//! leases. However, during that short time a deposed leader may still renew a lease that its successor has revoked, as
//! in etcd.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::Status;

use super::Leader;
use crate::base::ids::{LeaseId, Term};

/// The last term in which a read barrier confirmed this member's leadership, and the time at which that barrier
/// started. Behind a mutex, because any thread may serve a renewal.
#[derive(Default)]
pub(crate) struct LastConfirmation(Mutex<Option<(Term, Instant)>>);

impl LastConfirmation {
    fn record(&self, term: Term, started_at: Instant) {
        let mut last = self.0.lock();
        *last = last.max(Some((term, started_at)));
    }

    /// Returns whether the last read barrier is recent enough to confirm leadership for a lease renewal at `now`.
    /// `extension` is the time that a new leader adds to all leases. Only half of it is used, because the next leader
    /// may have a different clock or election timeout.
    fn covers(&self, term: Term, now: Instant, extension: Duration) -> bool {
        self.0
            .lock()
            .is_some_and(|(confirmed, started_at)| confirmed == term && now < started_at + extension / 2)
    }
}

impl Leader {
    /// Renews a lease for an etcd member, and skips the read barrier if a recent one still covers the renewal. Returns
    /// the TTL in seconds, or 0 if the lease does not exist.
    pub(crate) async fn renew_for_etcd(&self, id: LeaseId, last: &LastConfirmation) -> Result<i64, Status> {
        let (term, now) = (self.leader_term()?, Instant::now());
        // Check for an unapplied revocation first, and then the lease table. In the opposite order, both checks could
        // miss a revocation that is applied between them.
        if last.covers(term, now, self.extension)
            && self.lead(term)
            && !self.consensus.progress().may_revoke(id)
            && self.leader_term()? == term
            && let Some(renewed) = self.leases.renew(id, now).filter(|renewed| !renewed.is_checkpointed)
        {
            self.metrics.lease_renewed.inc();
            return Ok(renewed.ttl);
        }
        let ttl = self.renew_lease(id).await?;
        last.record(term, now);
        Ok(ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_covers_its_term_for_half_the_extension() {
        let (last, started_at) = (LastConfirmation::default(), Instant::now());
        let covers = |term, millis| {
            last.covers(Term(term), started_at + Duration::from_millis(millis), Duration::from_secs(1))
        };
        assert!(!covers(2, 0));
        last.record(Term(2), started_at);
        last.record(Term(1), started_at + Duration::from_secs(1));
        assert_eq!([covers(2, 499), covers(2, 500), covers(1, 0), covers(3, 0)], [true, false, false, false]);
    }
}
