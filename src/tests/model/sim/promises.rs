//! Tracks *promises*: the times until which grants and renewals have told clients that their leases will last. A
//! promise stays valid across crashes, and no lease may expire before it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::base::ids::LeaseId;
use crate::state::command::Kind;
use crate::state::lease::Leases;
use crate::tests::model::naive::NaiveModel;
use crate::wire::etcdserverpb as pb;

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// The time until which each lease was promised to last, by lease ID.
#[derive(Default)]
pub struct Promises(BTreeMap<i64, Instant>);

/// The promise that a lease lasts until a certain time. It takes effect when the client gets its response.
#[derive(Clone, Copy)]
pub struct Promise {
    id: i64,
    until: Instant,
}

/// The result of a renewal.
pub enum RenewalResult {
    NotRenewed,
    Promised,
    /// The lease has an existing or proposed checkpoint. The client gets its renewal response only after this command
    /// has cleared the checkpoint.
    ClearCheckpoint(Kind, Promise),
}

fn checkpoint(left: &[(LeaseId, i64)]) -> Kind {
    let checkpoints = left.iter().map(|(id, left)| pb::LeaseCheckpoint { id: id.0, remaining_ttl: *left });
    Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() })
}

impl Promise {
    /// Returns whether the promised lease still exists.
    pub fn has_lease(&self, leases: &Leases) -> bool {
        leases.exists(LeaseId(self.id))
    }
}

impl Promises {
    /// Renews a lease, as the lease service does after a grant and for each keep-alive. Asserts that the lease has not
    /// expired early.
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

    /// Returns commands that revoke up to three expired leases, as the expiry job would. Asserts that none has expired
    /// early.
    pub fn due(&self, leases: &Leases, now: Instant) -> Vec<Kind> {
        let due = leases.due(now, 3);
        for id in &due {
            assert!(self.0.get(&id.0).is_none_or(|until| *until <= now), "lease {id} has expired too early");
        }
        due.into_iter().map(|id| Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: id.0 })).collect()
    }

    /// Proposes a checkpoint with the remaining TTL of long leases, as the expiry job would.
    pub fn checkpoint(leases: &Leases, now: Instant, propose: impl FnOnce(Kind)) {
        let long = leases.to_checkpoint(now, CHECKPOINT_INTERVAL);
        leases.propose_checkpoint(&long, now, |left| {
            if !left.is_empty() {
                propose(checkpoint(left));
            }
        });
    }

    /// Drops the expiry times promised to clients for revoked leases, and checks that every other lease has at least
    /// its promised time left.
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
