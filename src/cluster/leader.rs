//! Requests that only the leader can handle: lease renewals, lease TTL queries, and membership changes. `rpc` calls
//! this module for this member's clients, and `peers` for requests that other members forward.

mod change;
mod etcd_renewals;
mod reconfiguration;
mod shrinking;

use std::time::Duration;

use tonic::Status;

use crate::base::ids::{LeaseId, MemberId, Term};
use crate::client_error::{ClientError, wrong_outcome};
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::command::{Kind, MemberChange, Outcome, Rejection};
use crate::state::lease::Leases;
use crate::state::members::Members;
use crate::telemetry::metrics::Metrics;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;
use reconfiguration::Connection;

pub use change::peer_urls;
pub(crate) use etcd_renewals::LastConfirmation;

/// The percentage of the leader's raft log that a learner must have before it can be promoted.
const READY_PERCENT: u64 = 90;
/// A peer connection counts as stable once it has lasted this long, as in etcd.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);
/// The pause before a lease renewal is tried again.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of leases that are renewed in one request.
pub(crate) const MAX_RENEWALS: usize = 4096;

/// Handles the requests that only the leader can serve. Cheap to clone.
#[derive(Clone)]
pub struct Leader {
    /// This member's ID.
    pub own: MemberId,
    pub consensus: Handle,
    pub leases: Leases,
    pub members: Members,
    pub metrics: Metrics,
    /// A new leader extends every lease by this time, because the previous leader may have kept renewing leases for
    /// that long.
    pub extension: Duration,
    /// Whether to reject membership changes that could lose quorum (`--strict-reconfig-check`).
    pub strict: bool,
    pub max_learners: usize,
}

impl Leader {
    /// Renews a lease. Returns its TTL in seconds, or 0 if it does not exist.
    ///
    /// # Errors
    /// An error for the client, or `NotLeader`.
    pub async fn renew_lease(&self, id: LeaseId) -> Result<i64, Status> {
        Ok(self.renew_leases(&[id]).await?[0])
    }

    /// Renews several leases with a single confirmation of leadership by a majority. Returns each lease's TTL in
    /// seconds, or 0 if it does not exist.
    pub(crate) async fn renew_leases(&self, ids: &[LeaseId]) -> Result<Vec<i64>, Status> {
        let term = self.leader_term()?;
        loop {
            let (mut ttls, knows_leases) = (vec![0; ids.len()], self.lead(term));
            if knows_leases {
                ttls = self.restart_leases(ids).await.map_err(ClientError::from)?;
            }
            // Leadership is confirmed after the renewal, not before. Any newer leader is then elected after the
            // renewal, and gives the leases their full TTL again.
            tokio::select! {
                biased;
                confirmed = self.confirm_leadership(term) => confirmed?,
                () = self.confirm_without_barrier(term, ids, &ttls), if knows_leases => {
                    self.metrics.lease_renewed.inc_by(ttls.iter().filter(|ttl| **ttl > 0).count() as u64);
                    return Ok(ttls);
                }
            }
            // After the read barrier, this member has applied every grant and revocation that was acknowledged before
            // this call.
            let granted: Vec<i64> = ids.iter().map(|id| self.leases.granted_ttl(*id).unwrap_or(0)).collect();
            if granted.iter().zip(&ttls).all(|(granted, renewed)| *granted == 0 || granted == renewed) {
                self.metrics.lease_renewed.inc_by(granted.iter().filter(|ttl| **ttl > 0).count() as u64);
                return Ok(granted);
            }
            // A lease was not known yet when it was renewed, or it has expired but is not revoked yet. Retry instead of
            // reporting it as gone, because a new leader may still extend it.
            self.consensus.progress().sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the remaining time of a lease, with its keys if `keys` is set. The TTL is -1 if the lease does not
    /// exist.
    ///
    /// # Errors
    /// An error for the client, or `NotLeader`.
    pub async fn time_to_live(&self, id: LeaseId, keys: bool) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let term = self.leader_term()?;
        self.confirm_leadership(term).await?;
        self.start_deadlines(term)?;
        let found = self.leases.time_to_live(id, keys, self.consensus.progress().now());
        let (header, id) = (None, id.0);
        Ok(match found {
            Some(lease) => pb::LeaseTimeToLiveResponse {
                header,
                id,
                ttl: lease.remaining,
                granted_ttl: lease.granted,
                keys: lease.keys,
            },
            None => pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
        })
    }

    /// Changes the membership. Returns the members after the change.
    ///
    /// # Errors
    /// An error for the client, or `NotLeader`.
    pub async fn change_members(&self, change: MemberChange) -> Result<Vec<pb::Member>, Status> {
        self.leader_term()?;
        let is_promotion = matches!(change.kind, Some(Change::Promote(_)));
        let changed = self.propose_change(change).await;
        match &changed {
            Ok(_) if is_promotion => self.metrics.promote_successes.inc(),
            Err(status) if is_promotion && !is_not_leader(status) => {
                self.metrics.promote_failures.with_label_values(&[status.message()]).inc();
            }
            _ => {}
        }
        changed
    }

    /// Starts the expiry countdown of all leases on a new leader, once per term. Returns `false` until this member has
    /// applied an entry of `term`, because it may not know all leases before that.
    pub fn lead(&self, term: Term) -> bool {
        let is_sole_voter = self.members.now().voters().len() == 1;
        let extension = if is_sole_voter { Duration::ZERO } else { self.extension };
        self.leases.lead(
            term,
            self.consensus.status().applied.term,
            self.consensus.progress().now(),
            extension,
        )
    }

    /// Waits until this member, which must be the leader, has applied every committed entry.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        self.confirm_leadership(self.leader_term()?).await
    }

    /// Confirms with a read barrier that this member still leads in `term`.
    async fn confirm_leadership(&self, term: Term) -> Result<(), Status> {
        self.consensus.read_barrier().await.map_err(ClientError::from)?;
        let status = self.consensus.status();
        if status.is_leader && status.term == term { Ok(()) } else { Err(ClientError::NotLeader.into()) }
    }

    /// Completes if the renewals that returned `ttls` are valid without a read barrier, and otherwise stays pending
    /// forever. A barrier needs the consensus loops, so it blocks while the WALs of all members are stalled. Renewals
    /// need no disk, and their clients would give up their leases during such a stall.
    ///
    /// If a majority is still in `term` after the renewal, no newer leader exists, and this member's raft log has every
    /// committed entry. `background/stalled_loop` polls the voters to establish that. However, another member may have
    /// applied more of those entries, so a lease that an unapplied entry may grant or revoke still needs the barrier.
    ///
    /// `lead` must have succeeded before the renewals, because a leader tracks pending grants and revocations only for
    /// the entries of its own term.
    async fn confirm_without_barrier(&self, term: Term, ids: &[LeaseId], ttls: &[i64]) {
        let progress = self.consensus.progress();
        if self.members.now().voters() != [self.own.0] {
            let (renewed_at, mut confirmations) = (progress.now(), progress.confirmed_term.subscribe());
            let confirmed = confirmations.wait_for(|last| {
                last.is_some_and(|(confirmed_term, polled_at)| {
                    confirmed_term == term && polled_at > renewed_at
                })
            });
            drop(confirmed.await.expect("this leader holds the sender"));
        }
        // Check the unapplied entries first, and then the lease table. In the opposite order, both checks could miss a
        // change that is applied between them.
        let is_certain = |(id, ttl): (&LeaseId, &i64)| match *ttl {
            0 => !progress.may_grant(*id) && !self.leases.exists(*id),
            ttl => !progress.may_revoke(*id) && self.leases.granted_ttl(*id) == Some(ttl),
        };
        if !(ids.iter().zip(ttls).all(is_certain) && self.leader_term().is_ok_and(|current| current == term))
        {
            std::future::pending::<()>().await;
        }
    }

    /// Starts the expiry countdown of all leases for `term`. Call this after a read barrier, when it can fail only if
    /// there is a newer leader.
    fn start_deadlines(&self, term: Term) -> Result<(), Status> {
        if self.lead(term) { Ok(()) } else { Err(ClientError::NotLeader.into()) }
    }

    /// Returns the current term if this member is the last known leader, and `NotLeader` otherwise. The last known
    /// leader stays set while the consensus loop is blocked on disk I/O, so a blocked leader still renews leases, which
    /// could otherwise expire during the stall.
    fn leader_term(&self) -> Result<Term, Status> {
        let (term, leader) = (self.consensus.status().term, self.consensus.last_known_leader());
        if leader == self.own { Ok(term) } else { Err(ClientError::NotLeader.into()) }
    }

    /// Resets a lease to its full TTL. If the lease has a checkpoint with less time, also clears that through the raft
    /// log before returning. Returns the TTL in seconds, or 0 if the lease no longer exists or has expired.
    pub async fn restart_lease(&self, id: LeaseId) -> Result<i64, ConsensusError> {
        let ttl = self.restart_leases(&[id]).await?[0];
        // The lease may have been revoked while its checkpoint was being cleared.
        Ok(if self.leases.exists(id) { ttl } else { 0 })
    }

    /// Resets leases to their full TTL, and clears their checkpoints with one command. Returns the TTLs as of before
    /// that command, with 0 for a lease that is missing or expired.
    async fn restart_leases(&self, ids: &[LeaseId]) -> Result<Vec<i64>, ConsensusError> {
        let (now, mut checkpoints) = (self.consensus.progress().now(), Vec::new());
        let restart = |id: &LeaseId| {
            let Some(renewed) = self.leases.renew(*id, now) else { return 0 };
            if renewed.is_checkpointed {
                checkpoints.push(pb::LeaseCheckpoint { id: id.0, remaining_ttl: 0 });
            }
            renewed.ttl
        };
        let ttls = ids.iter().map(restart).collect();
        if !checkpoints.is_empty() {
            let clear = Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints });
            Box::pin(self.consensus.propose(clear.into())).await?;
        }
        Ok(ttls)
    }

    /// Checks that a membership change leaves a quorum of started and connected members. Always succeeds without
    /// `--strict-reconfig-check`.
    pub fn check_quorum(&self, change: &MemberChange) -> Result<(), ClientError> {
        if !self.strict {
            return Ok(());
        }
        reconfiguration::check(change, &self.members.list(), |id| self.connection(id))
    }

    fn connection(&self, member: MemberId) -> Connection {
        if member == self.own {
            return Connection::Local;
        }
        match self.consensus.progress().connections.since(member) {
            Some(since) if since.elapsed() > HEALTHY_AFTER => Connection::Stable,
            Some(_) => Connection::Recent,
            None => Connection::Down,
        }
    }

    /// Checks that a member has nearly all of the raft log before it is promoted. As in etcd, the check also applies to
    /// a member that is already a voter. Such a promotion is otherwise rejected only after its entry is committed, and
    /// a voter that was never started may prevent that commit.
    async fn check_promotion(&self, id: u64) -> Result<(), Status> {
        if self.members.get(MemberId(id)).is_none() {
            // A new leader may not have applied the addition of this member yet.
            self.consensus.read_barrier().await.map_err(ClientError::from)?;
        }
        let member = self.members.get(MemberId(id)).ok_or(ClientError::MemberNotFound)?;
        if member.is_standby() {
            return Err(Status::failed_precondition(format!(
                "decklog: member {} is a standby: restart it without --standby before you promote it",
                member.name
            )));
        }
        self.check_within_size(MemberId(id))?;
        let percent = self.consensus.percent_of_log(MemberId(id)).await.map_err(ClientError::from)?;
        if percent >= READY_PERCENT { Ok(()) } else { Err(ClientError::LearnerNotReady.into()) }
    }

    /// Validates a membership change, proposes it, and returns the resulting members. A follower also calls this if the
    /// leader runs etcd.
    pub(crate) async fn propose_change(&self, mut change: MemberChange) -> Result<Vec<pb::Member>, Status> {
        if let Some(Change::Promote(id)) = change.kind {
            self.check_promotion(id).await?;
        }
        change.kind = change.kind.map(change::validated).transpose()?;
        let members = self.members.now();
        if members.mixed().is_some() {
            change.kind.iter().try_for_each(change::check_for_etcd)?;
        }
        self.check_quorum(&change)?;
        change.max_learners = Some(members.learner_limit(self.max_learners) as u64);
        // etcd's entry format has no field for the learner limit. etcd members would apply their own flag and Decklog
        // members the default of 1, so a second learner is rejected before it is proposed.
        if members.mixed().is_some() && self.max_learners > 1 {
            change.max_learners = Some(1);
            if let Err(rejection @ Rejection::TooManyLearners) = members.check(&change) {
                return Err(ClientError::from(rejection).into());
            }
        }
        let outcome = self.consensus.change_members(change).await;
        let Outcome::Members(members) = outcome.map_err(ClientError::from)? else {
            return Err(wrong_outcome("the membership change"));
        };
        Ok(members)
    }
}

/// Returns whether a call failed because the member that handled it is not the leader.
pub fn is_not_leader(status: &Status) -> bool {
    status.message() == ClientError::NotLeader.text()
}
