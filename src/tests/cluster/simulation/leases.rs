//! Clients with leases, and the expiry job of every member on its own clock. The members behave as in `leader` and
//! `background::leases`.
//!
//! - No lease ends before the time promised to its client, whatever the drift of the clocks.
//! - Only the leader of the entry's term ends a lease.
//! - Without renewals all leases end.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng;
use rand::seq::IteratorRandom;
use tokio::sync::oneshot::error::TryRecvError;

use super::super::committed::AppliedCommand;
use super::super::process::{Answer, Read};
use super::clients::{PendingAnswer, put};
use super::tokens::by_root;
use super::{ELECTION_UNITS, QUIET_UNITS, REQUEST_TIMEOUT, SECOND, Simulation, TICK, UNIT, index_of};
use crate::base::ids::{LeaseId, MemberId};
use crate::state::command::{Command, Kind, Rejection};
use crate::wire::etcdserverpb as pb;

const MAX_SECONDS: i64 = 6;
const LEASE_CHECK_UNITS: u64 = 5 * TICK;
const CHECKPOINT_UNITS: u64 = 15 * TICK;
const MAX_DUE_PER_CHECK: usize = 3;
/// The longest life of a lease without renewals: an election, its full time on the slowest clock, and the proposal.
pub(super) const MAX_LEASE_UNITS: u64 =
    QUIET_UNITS + (MAX_SECONDS as u64 * SECOND + ELECTION_UNITS) * 11 / 10 + 2 * LEASE_CHECK_UNITS;

/// A lease as known to its client.
#[derive(Default)]
struct Lease {
    seconds: i64,
    promised_until: u64,
    /// A client has sent a revoke request.
    has_revoke_request: bool,
    /// The revoke request has been answered.
    is_revoke_answered: bool,
    /// The time at which a leader expired the lease.
    expired_at: Option<u64>,
}

/// A renewal on its way.
struct Renewal {
    id: i64,
    sent_at: u64,
    /// The client sent it after the answer to the revoke request.
    is_after_revoke: bool,
    /// The client sent it after an answer had shown that the lease exists.
    is_after_grant: bool,
    via: usize,
    leader: usize,
    stage: Stage,
}

enum Stage {
    ToLeader {
        arrives: u64,
    },
    /// The leader, in this start and term, did not know the lease yet. Or the lease has expired, but is not revoked.
    Again {
        starts: u64,
        term: u64,
    },
    ClearCheckpoint {
        starts: u64,
        term: u64,
        answer: Answer,
        seconds: i64,
    },
    Confirm {
        starts: u64,
        term: u64,
        granted: Read,
        seconds: i64,
    },
    ToClient {
        arrives: u64,
        seconds: i64,
    },
}

#[derive(Default)]
pub(super) struct LeaseClients {
    leases: BTreeMap<i64, Lease>,
    renewals: Vec<Renewal>,
}

/// The shortest life of a lease in true time, on the fastest clock.
fn min_units(seconds: i64) -> u64 {
    seconds.unsigned_abs() * SECOND * (TICK - 1) / TICK - 1
}

fn checkpoint(left: &[(LeaseId, i64)]) -> Kind {
    let checkpoints = left.iter().map(|(id, left)| pb::LeaseCheckpoint { id: id.0, remaining_ttl: *left });
    Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() })
}

impl Simulation {
    pub(super) fn grant(&mut self, index: usize) {
        let id = self.leases.leases.len() as i64 + 1;
        let ttl = self.random.random_range(1..=MAX_SECONDS);
        self.leases.leases.insert(id, Lease { seconds: ttl, ..Lease::default() });
        let command = Command::from(Kind::LeaseGrant(pb::LeaseGrantRequest { id, ttl }));
        self.send_request(index, 0, |process| PendingAnswer::Grant { id, answer: process.propose(&command) });
    }

    pub(super) fn granted(&mut self, id: i64, sent_at: u64) {
        self.coverage.count("lease granted");
        let seconds = self.leases.leases[&id].seconds;
        self.promise(id, sent_at, seconds);
    }

    fn random_lease(&mut self) -> Option<i64> {
        let alive = self.committed.naive.leases.keys().copied();
        alive.choose(&mut self.random)
    }

    /// Puts a key with a lease.
    pub(super) fn attach_key(&mut self, index: usize) {
        if let Some(id) = self.random_lease() {
            let key = format!("lease-{}", self.random.random_range(0..5));
            self.propose(index, Kind::Put(put(key, id.to_string(), id)), &[Rejection::LeaseNotFound]);
        }
    }

    pub(super) fn revoke(&mut self, index: usize) {
        if let Some(id) = self.random_lease()
            && self.random.random_ratio(1, 3)
            && self.is_running(index)
        {
            self.leases.leases.get_mut(&id).expect("the lease is known").has_revoke_request = true;
            let command = by_root(Kind::LeaseRevoke(pb::LeaseRevokeRequest { id }));
            self.send_request(index, 0, |process| PendingAnswer::Revoke {
                id,
                answer: process.propose(&command),
            });
        }
    }

    pub(super) fn revoked(&mut self, id: i64) {
        self.coverage.count("lease revoked");
        self.leases.leases.get_mut(&id).expect("the lease is known").is_revoke_answered = true;
    }

    /// Records a promise to a client. The time of the lease begins with the client's request.
    fn promise(&mut self, id: i64, sent_at: u64, seconds: i64) {
        let until = sent_at + min_units(seconds);
        let lease = self.leases.leases.get_mut(&id).expect("the lease is known");
        if let Some(expired_at) = lease.expired_at
            && !lease.has_revoke_request
        {
            assert!(
                expired_at >= until,
                "seed {}: lease {id} ended at {expired_at}, but was promised until {until}",
                self.seed
            );
        }
        lease.promised_until = lease.promised_until.max(until);
    }

    /// Checks a command when the first member has applied it.
    pub(super) fn check_applied(&mut self, applied: &AppliedCommand) {
        let seed = self.seed;
        match &applied.command.kind {
            Some(Kind::MemberChange(change)) => self.follow_member_change(change),
            Some(Kind::LeaseRevoke(request)) if applied.command.only_in_term != 0 => {
                self.coverage.count("lease expired");
                let leader = self.leaders.get(&applied.term).copied();
                assert_eq!(
                    leader,
                    Some(MemberId(applied.proposer)),
                    "seed {seed}: a member that is not the leader expires a lease"
                );
                let lease = self.leases.leases.get_mut(&request.id).expect("the lease is known");
                let until = lease.promised_until;
                lease.expired_at = Some(self.now);
                assert!(
                    lease.has_revoke_request || until <= self.now,
                    "seed {seed}: lease {} ended at {}, but was promised until {until}",
                    request.id,
                    self.now
                );
            }
            Some(Kind::Compact(_)) => self.coverage.count("compaction"),
            _ => {}
        }
    }

    /// Like the expiry job: starts the deadlines of a new leader, revokes expired leases and proposes checkpoints.
    pub(super) fn check_leases(&mut self, index: usize) {
        if self.machines[index].next_lease_check > self.now {
            return;
        }
        self.machines[index].next_lease_check = self.now + LEASE_CHECK_UNITS;
        let is_leader = self.machines[index].process.as_ref().is_some_and(|process| process.is_leader());
        if !is_leader || !self.lead(index) {
            return;
        }
        let clock = self.clock(index);
        let checkpoints = self.machines[index].next_checkpoint <= self.now;
        if checkpoints {
            self.machines[index].next_checkpoint = self.now + CHECKPOINT_UNITS;
        }
        let Some(process) = &mut self.machines[index].process else { return };
        let term = process.handle.status().term.0;
        for id in process.leases.due(clock, MAX_DUE_PER_CHECK) {
            let kind = Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: id.0 });
            drop(process.propose(&Command { only_in_term: term, ..kind.into() }));
        }
        if checkpoints {
            let leases = process.leases.clone();
            let mut long = leases.to_checkpoint(clock, UNIT * 100);
            // The order of a hash map would differ between two runs of a seed.
            long.sort_unstable();
            leases.propose_checkpoint(&long, clock, |left| {
                if !left.is_empty() {
                    self.coverage.count("checkpoint");
                    drop(process.propose(&Command { only_in_term: term, ..checkpoint(left).into() }));
                }
            });
        }
        self.run_machine(index);
    }

    /// Like `lead` of `src/cluster/leader.rs`.
    fn lead(&mut self, index: usize) -> bool {
        let clock = self.clock(index);
        let Some(process) = &self.machines[index].process else { return false };
        let extension = if process.members.now().voters().len() == 1 {
            Duration::ZERO
        } else {
            UNIT * u32::try_from(ELECTION_UNITS).expect("the timeout fits")
        };
        process.leases.lead(process.handle.status().term, process.applied().term, clock, extension)
    }

    /// Sends a renewal through any member.
    pub(super) fn renew(&mut self, via: usize) {
        let Some(id) = self.random_lease() else { return };
        let Some(process) = self.running_process(via) else { return };
        let leader = process.handle.status().leader.0;
        let from = self.machines[via].id.0;
        if leader == 0 || (leader != from && self.is_lost(from, leader)) {
            return;
        }
        let delay = if leader == from { 0 } else { self.random.random_range(1..30) };
        let is_after_revoke = self.leases.leases[&id].is_revoke_answered;
        let is_after_grant = self.leases.leases[&id].promised_until > 0;
        let (stage, leader) = (Stage::ToLeader { arrives: self.now + delay }, index_of(leader));
        self.leases.renewals.push(Renewal {
            id,
            sent_at: self.now,
            is_after_revoke,
            is_after_grant,
            via,
            leader,
            stage,
        });
    }

    pub(super) fn step_renewals(&mut self) {
        for renewal in std::mem::take(&mut self.leases.renewals) {
            if self.now - renewal.sent_at > REQUEST_TIMEOUT {
                self.coverage.count("renewal unknown");
                continue;
            }
            if let Some(renewal) = self.step_renewal(renewal) {
                self.leases.renewals.push(renewal);
            }
        }
    }

    /// Advances a renewal by one step. Returns `None` at its end.
    fn step_renewal(&mut self, mut renewal: Renewal) -> Option<Renewal> {
        let (now, index, id) = (self.now, renewal.leader, renewal.id);
        let starts = self.machines[index].starts;
        let still_runs = |began: u64| began == starts && self.machines[index].process.is_some();
        renewal.stage = match renewal.stage {
            Stage::ToLeader { arrives } | Stage::ToClient { arrives, .. } if arrives > now => {
                return Some(renewal);
            }
            Stage::ToClient { seconds, .. } => {
                self.check_renewal(&renewal, seconds);
                return None;
            }
            Stage::ToLeader { .. } => {
                let process = self.running_process(index).filter(|process| process.is_leader())?;
                let term = process.handle.status().term.0;
                self.restart_lease(index, id, starts, term)?
            }
            Stage::Again { starts, .. }
            | Stage::ClearCheckpoint { starts, .. }
            | Stage::Confirm { starts, .. }
                if !still_runs(starts) =>
            {
                return None;
            }
            _ if !self.is_running(index) => return Some(renewal),
            Stage::Again { starts, term } => self.restart_lease(index, id, starts, term)?,
            Stage::ClearCheckpoint { starts, term, mut answer, seconds } => match answer.try_recv() {
                Ok(Ok(_)) => {
                    self.coverage.count("checkpoint cleared");
                    let granted = self.machines[index].process.as_mut()?.read();
                    self.run_machine(index);
                    Stage::Confirm { starts, term, granted, seconds }
                }
                Err(TryRecvError::Empty) => Stage::ClearCheckpoint { starts, term, answer, seconds },
                _ => return None,
            },
            Stage::Confirm { starts, term, mut granted, seconds } => match granted.try_recv() {
                Ok(Ok(())) => {
                    let process = self.machines[index].process.as_ref()?;
                    if !process.is_leader() || process.handle.status().term.0 != term {
                        return None;
                    }
                    let seconds = match process.leases.time_to_live(LeaseId(id), false, self.clock(index)) {
                        None => 0,
                        Some(lease) if lease.granted == seconds => seconds,
                        Some(_) => return Some(Renewal { stage: Stage::Again { starts, term }, ..renewal }),
                    };
                    let (from, to) = (self.machines[index].id.0, self.machines[renewal.via].id.0);
                    if from != to && self.is_lost(from, to) {
                        return None;
                    }
                    Stage::ToClient { arrives: now + self.random.random_range(1..30), seconds }
                }
                Err(TryRecvError::Empty) => Stage::Confirm { starts, term, granted, seconds },
                _ => return None,
            },
        };
        Some(renewal)
    }

    /// Like the first half of `renew_leases` in `src/cluster/leader.rs`.
    fn restart_lease(&mut self, index: usize, id: i64, starts: u64, term: u64) -> Option<Stage> {
        let is_leader = self.machines[index].process.as_ref()?.is_leader();
        let (leads, clock) = (is_leader && self.lead(index), self.clock(index));
        let process = self.machines[index].process.as_mut()?;
        let renewed = if leads { process.leases.renew(LeaseId(id), clock) } else { None };
        let stage = match renewed {
            Some(renewed) if renewed.is_checkpointed => {
                let answer = process.propose(&Command::from(checkpoint(&[(LeaseId(id), 0)])));
                Stage::ClearCheckpoint { starts, term, answer, seconds: renewed.ttl }
            }
            renewed => {
                let seconds = renewed.map_or(0, |renewed| renewed.ttl);
                Stage::Confirm { starts, term, granted: process.read(), seconds }
            }
        };
        self.run_machine(index);
        Some(stage)
    }

    /// Checks the answer to a renewal.
    fn check_renewal(&mut self, renewal: &Renewal, seconds: i64) {
        let (seed, id, now) = (self.seed, renewal.id, self.now);
        if seconds > 0 {
            self.coverage.count("lease renewed");
            assert!(!renewal.is_after_revoke, "seed {seed}: lease {id} is renewed after its revocation");
            return self.promise(id, renewal.sent_at, seconds);
        }
        self.coverage.count("lease gone");
        let lease = &self.leases.leases[&id];
        assert!(
            lease.has_revoke_request || lease.promised_until <= now || !renewal.is_after_grant,
            "seed {seed}: lease {id} is reported as expired at {now}, but was promised until {}",
            lease.promised_until
        );
    }

    pub(super) fn has_no_leases(&self) -> bool {
        self.committed.naive.leases.is_empty() && self.leases.renewals.is_empty()
    }
}
