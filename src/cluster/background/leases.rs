//! Revokes expired leases, and checkpoints the remaining time of long ones.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{Fuse, FusedFuture, FutureExt, join_all};

use crate::base::ids::{LeaseId, LogIndex, Term};
use crate::base::ticks;
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::command::{Command, Kind, Outcome, Rejection};
use crate::state::lease::Leases;
use crate::telemetry::metrics::Metrics;
use crate::wire::etcdserverpb as pb;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of revocations that are proposed together. The next batch waits until these are applied, so that a
/// mass expiry does not starve client writes.
const MAX_REVOKES_IN_FLIGHT: usize = 256;
/// Delay before an expired lease is checked again, if an unapplied raft entry may already revoke it.
const REVOCATION_WAIT: Duration = Duration::from_millis(10);
/// How often the remaining time of long leases is written to the raft log.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
const MAX_CHECKPOINTS_PER_COMMAND: usize = 1000;

/// Revokes expired leases and checkpoints long ones while this member is the leader. Runs until the future is dropped.
/// `lead` starts the lease deadlines for the given term, and returns `false` while this member may not know all leases
/// yet.
pub async fn run(leases: Leases, consensus: Handle, metrics: Metrics, lead: impl Fn(Term) -> bool) {
    let mut ticks = ticks::every(CHECK_INTERVAL);
    let mut next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
    // With many leases, a round of checkpoints takes seconds. It runs concurrently with the lease expiry loop below,
    // because leases must keep expiring meanwhile.
    let mut round = pin!(Fuse::terminated());
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = &mut round => continue,
        }
        let status = consensus.status();
        if !status.is_leader || !lead(status.term) {
            continue;
        }
        expire(&leases, &consensus, &metrics, status.term).await;
        let now = Instant::now();
        if now >= next_checkpoint && round.is_terminated() {
            next_checkpoint = now + CHECKPOINT_INTERVAL;
            round.set(checkpoint(&leases, &consensus, CHECKPOINT_INTERVAL).fuse());
        }
    }
}

/// Revokes the leases that have expired, as the leader of `term`.
///
/// A client may grant an ID again as soon as its lease is revoked, and a second revocation would then revoke the new
/// lease. A revocation therefore never times out and is never repeated while its outcome is unknown. It waits for its
/// outcome as long as the term lasts, and has no effect in a later term.
pub(crate) async fn expire(leases: &Leases, consensus: &Handle, metrics: &Metrics, term: Term) {
    let progress = consensus.progress();
    let term_changed = async {
        while consensus.status().term == term {
            progress.sleep(CHECK_INTERVAL).await;
        }
    };
    let revoke = |id, applied| revoke((id, applied), term, consensus, metrics);
    tokio::select! {
        biased;
        () = revoke_due(leases, || (progress.now(), progress.applied().index), revoke) => {}
        () = term_changed => {}
    }
}

/// Revokes the expired leases in batches, as fast as raft accepts them. Stops after the first batch with a failure. The
/// failed lease is still due, so the next check retries it.
///
/// `observe` returns the current time and the applied index, which is passed on to `revoke`. The time must be read
/// again for each batch, because `Leases::due` also starts the deadlines of leases granted during the previous batch,
/// which may have taken seconds.
async fn revoke_due<F>(
    leases: &Leases,
    observe: impl Fn() -> (Instant, LogIndex),
    revoke: impl Fn(LeaseId, LogIndex) -> F,
) where
    F: Future<Output = Result<(), ConsensusError>>,
{
    loop {
        let (now, applied) = observe();
        let due = leases.due(now, MAX_REVOKES_IN_FLIGHT);
        let results = join_all(due.iter().map(|id| revoke(*id, applied))).await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            return tracing::debug!(%error, "cannot revoke an expired lease");
        }
        if due.len() < MAX_REVOKES_IN_FLIGHT {
            return;
        }
    }
}

async fn revoke(
    (id, applied): (LeaseId, LogIndex),
    term: Term,
    consensus: &Handle,
    metrics: &Metrics,
) -> Result<(), ConsensusError> {
    // The client may have revoked this lease and granted its ID again, through a member that has applied more entries
    // than this one. Another revocation would then hit the new lease.
    if consensus.progress().may_revoke_after(id, applied) {
        consensus.progress().sleep(REVOCATION_WAIT).await;
        return Ok(());
    }
    let kind = Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: id.0 });
    // A deposed leader may not know yet that it was replaced. `only_in_term` prevents it from revoking leases.
    match consensus.propose_once(Command { only_in_term: term.0, ..kind.into() }).await {
        Ok(_) => {
            metrics.lease_expired.inc();
            metrics.lease_revoked.inc();
            Ok(())
        }
        // The client revoked the lease first.
        Err(ConsensusError::Rejected(Rejection::LeaseNotFound)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Writes the remaining time of each lease whose TTL exceeds `longer_than` to the raft log. Does nothing on a follower
/// or in a mixed cluster (one with etcd and Decklog members).
pub async fn checkpoint(leases: &Leases, consensus: &Handle, longer_than: Duration) {
    // Clusters with both etcd and Decklog members get no lease checkpoints. By default, etcd never clears one, so an
    // etcd leader would renew the lease only for the checkpointed time.
    if !consensus.status().is_leader || consensus.progress().mixed().is_some() {
        return;
    }
    let submit = |command: &Command| consensus.submit(command).map(|submitted| submitted.outcome());
    if let Err(error) = checkpoint_in_term(leases, consensus.status().term, longer_than, submit).await {
        tracing::warn!(%error, "cannot checkpoint leases");
    }
}

/// Proposes one round of lease checkpoints, whose commands take effect only in `term`. This member's lease deadlines
/// are valid only in the term in which it started them. A round can outlast that term, and would otherwise overwrite
/// renewals made by the next leader.
async fn checkpoint_in_term<F: Future<Output = Result<Outcome, ConsensusError>>>(
    leases: &Leases,
    term: Term,
    longer_than: Duration,
    submit: impl Fn(&Command) -> Result<F, ConsensusError>,
) -> Result<(), ConsensusError> {
    if leases.deadlines_term() != term {
        return Ok(());
    }
    let ids = leases.to_checkpoint(Instant::now(), longer_than);
    for batch in ids.chunks(MAX_CHECKPOINTS_PER_COMMAND) {
        let mut proposed = Vec::new();
        let submitted = leases.propose_checkpoint(batch, Instant::now(), |remaining_ttls| {
            proposed.extend(remaining_ttls.iter().map(|(id, _)| *id));
            let checkpoints = remaining_ttls
                .iter()
                .map(|(id, remaining)| pb::LeaseCheckpoint { id: id.0, remaining_ttl: *remaining });
            let request = pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() };
            submit(&Command { only_in_term: term.0, ..Kind::LeaseCheckpoint(request).into() })
        });
        let outcome = match submitted {
            Ok(submitted) => submitted.await,
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            if error.is_refusal() || matches!(error, ConsensusError::Rejected(Rejection::OtherTerm)) {
                leases.checkpoint_refused(&proposed);
            }
            return Err(error);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn one_check_revokes_all_expired_leases() {
        let (leases, start) = (Leases::default(), Instant::now());
        for id in 1..=6001 {
            leases.grant(LeaseId(id), if id == 1 { 60 } else { 5 }).expect("the id is new");
        }
        assert!(leases.lead(Term(1), Term(1), start, Duration::ZERO));
        let now = start + Duration::from_secs(5);
        revoke_due(&leases, || (now, LogIndex(0)), |_, _| ready(Err(ConsensusError::TooManyRequests))).await;
        assert_eq!(leases.list(now).len(), 6001);
        let revoke = |id, _| ready(leases.revoke(id).map(drop).map_err(ConsensusError::Rejected));
        revoke_due(&leases, || (now, LogIndex(0)), revoke).await;
        assert_eq!(leases.list(now), [LeaseId(1)]);
    }

    /// Prevents this bug: after an election, the remaining checkpoints of a round carried the next leader's term, and
    /// overwrote that leader's renewals.
    #[tokio::test]
    async fn checkpoints_apply_only_in_the_term_of_their_deadlines() {
        let (leases, start) = (Leases::default(), Instant::now().checked_sub(Duration::from_secs(5)));
        (1..=2500).for_each(|id| assert_eq!(leases.grant(LeaseId(id), 60), Ok(60)));
        assert!(leases.lead(Term(3), Term(3), start.expect("the machine has run that long"), Duration::ZERO));
        let terms = std::cell::RefCell::new(Vec::new());
        // Simulate an election after the first command: all later commands are rejected.
        let submit = |command: &Command| {
            terms.borrow_mut().push(command.only_in_term);
            let is_first = terms.borrow().len() == 1;
            Ok(ready(if is_first {
                Ok(Outcome::LeaseCheckpoint)
            } else {
                Err(ConsensusError::Rejected(Rejection::OtherTerm))
            }))
        };
        assert!(checkpoint_in_term(&leases, Term(3), Duration::ZERO, submit).await.is_err());
        assert!(checkpoint_in_term(&leases, Term(4), Duration::ZERO, submit).await.is_ok());
        assert_eq!(*terms.borrow(), [3, 3], "the deadlines of term 4 have not started");
        assert!(leases.renew(LeaseId(1500), Instant::now()).is_some_and(|renewed| !renewed.is_checkpointed));
    }
}
