//! The promised end times of leases. They outlive every crash, and no lease may end earlier.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::base::ids::LeaseId;
use crate::state::command::Kind;
use crate::state::lease::Leases;
use crate::tests::model::naive::NaiveModel;
use crate::wire::etcdserverpb as pb;

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// The promised end time by lease.
#[derive(Default)]
pub struct Promises(BTreeMap<i64, Instant>);

/// A promise that its client gets with the answer to a command.
#[derive(Clone, Copy)]
pub struct Promise {
    id: i64,
    until: Instant,
}

/// The result of a renewal.
pub enum RenewalResult {
    NotRenewed,
    Promised,
    /// The client gets the promise after this command has cleared the existing or proposed checkpoint.
    ClearCheckpoint(Kind, Promise),
}

fn checkpoint(left: &[(LeaseId, i64)]) -> Kind {
    let checkpoints = left.iter().map(|(id, left)| pb::LeaseCheckpoint { id: id.0, remaining_ttl: *left });
    Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() })
}

impl Promise {
    /// Whether its lease still exists.
    pub fn has_lease(&self, leases: &Leases) -> bool {
        leases.exists(LeaseId(self.id))
    }
}

impl Promises {
    /// Like the lease service, after a grant and at each keep-alive.
    pub fn renew(&mut self, leases: &Leases, id: i64, now: Instant) -> RenewalResult {
        let Some(renewed) = leases.renew(LeaseId(id), now) else {
            let early = self.0.get(&id).is_some_and(|until| *until > now) && leases.exists(LeaseId(id));
            assert!(!early, "lease {id} has expired too early");
            return RenewalResult::NotRenewed;
        };
        let promise = Promise { id, until: now + Duration::from_secs(renewed.ttl.unsigned_abs()) };
        if renewed.is_checkpointed {
            return RenewalResult::ClearCheckpoint(checkpoint(&[(LeaseId(id), 0)]), promise);
        }
        self.insert(promise);
        RenewalResult::Promised
    }

    pub fn insert(&mut self, promise: Promise) {
        let until = self.0.entry(promise.id).or_insert(promise.until);
        *until = promise.until.max(*until);
    }

    pub fn remove(&mut self, id: i64) {
        self.0.remove(&id);
    }

    /// Like the expiry job: revokes expired leases.
    pub fn due(&self, leases: &Leases, now: Instant) -> Vec<Kind> {
        let due = leases.due(now, 3);
        for id in &due {
            assert!(self.0.get(&id.0).is_none_or(|until| *until <= now), "lease {id} has expired too early");
        }
        due.into_iter().map(|id| Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: id.0 })).collect()
    }

    /// Like the expiry job: proposes a checkpoint with the remaining time of long leases.
    pub fn checkpoint(leases: &Leases, now: Instant, propose: impl FnOnce(Kind)) {
        let long = leases.to_checkpoint(now, CHECKPOINT_INTERVAL);
        leases.propose_checkpoint(&long, now, |left| {
            if !left.is_empty() {
                propose(checkpoint(left));
            }
        });
    }

    /// Drops the promises of revoked leases, and compares the others with the remaining time.
    pub fn check(&mut self, naive: &NaiveModel, leases: &Leases, now: Instant) {
        self.0.retain(|id, _| naive.leases.contains_key(id));
        for (id, until) in &self.0 {
            let found = leases.time_to_live(LeaseId(*id), false, now).expect("the lease exists");
            let left = i64::try_from(until.saturating_duration_since(now).as_secs()).expect("it fits");
            assert!(
                found.remaining >= left,
                "lease {id} has {} s left, but {left} s were promised",
                found.remaining
            );
        }
    }
}
