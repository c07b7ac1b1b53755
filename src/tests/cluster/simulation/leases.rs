//! Clients with leases, and the expiry job of every member on its own clock. Renewals and expiries run the real code of
//! `leader` and `background::leases`.
//!
//! - No lease ends before the time promised to its client, whatever the drift of the clocks.
//! - Only the leader of the entry's term ends a lease.
//! - A renewal fails if any member had applied the end of its lease before, and finds every lease that has not ended.
//! - Without renewals all leases end.

use std::collections::BTreeMap;

use rand::Rng;
use rand::seq::IteratorRandom;
use tokio::sync::oneshot::error::TryRecvError;

use super::super::committed::AppliedCommand;
use super::super::known_bugs::{run_ticks, write};
use super::super::process::RenewalCall;
use super::super::script::Script;
use super::clients::{PendingCall, put};
use super::tokens::as_root;
use super::{ELECTION_UNITS, QUIET_UNITS, REQUEST_TIMEOUT, SECOND, Simulation, TICK, UNIT, index_of};
use crate::base::ids::{LeaseId, MemberId};
use crate::state::command::{Command, Kind, Rejection};
use crate::wire::etcdserverpb as pb;

const MAX_TTL_SECONDS: i64 = 6;
const LEASE_CHECK_UNITS: u64 = 5 * TICK;
const CHECKPOINT_UNITS: u64 = 15 * TICK;
/// The longest life of a lease without renewals: an election, its full time on the slowest clock, and the proposal.
pub(super) const MAX_LEASE_UNITS: u64 =
    QUIET_UNITS + (MAX_TTL_SECONDS as u64 * SECOND + ELECTION_UNITS) * 11 / 10 + 2 * LEASE_CHECK_UNITS;

/// A lease as known to its client.
#[derive(Default)]
struct Lease {
    seconds: i64,
    promised_until: u64,
    /// A client has sent a revoke request.
    has_revoke_request: bool,
    /// The time at which a leader expired the lease.
    expired_at: Option<u64>,
}

/// A renewal on its way.
struct Renewal {
    id: i64,
    sent_at: u64,
    /// A member had applied the end of the lease when the client sent it. A watch could have shown that.
    is_after_end: bool,
    via: usize,
    leader: usize,
    stage: Stage,
}

enum Stage {
    ToLeader {
        arrives: u64,
    },
    /// The leader works on it since this time, and in this start of its machine.
    AtLeader {
        since: u64,
        start_count: u64,
        call: RenewalCall,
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
    /// The lease that has ended last.
    last_ended: Option<i64>,
}

/// The shortest life of a lease in true time, on the fastest clock.
fn min_units(seconds: i64) -> u64 {
    seconds.unsigned_abs() * SECOND * (TICK - 1) / TICK - 1
}

fn checkpoint(remaining: &[(LeaseId, i64)]) -> Kind {
    let checkpoints =
        remaining.iter().map(|(id, remaining)| pb::LeaseCheckpoint { id: id.0, remaining_ttl: *remaining });
    Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() })
}

impl Simulation {
    pub(super) fn grant(&mut self, index: usize) {
        let id = self.leases.leases.len() as i64 + 1;
        let ttl = self.random.random_range(1..=MAX_TTL_SECONDS);
        self.leases.leases.insert(id, Lease { seconds: ttl, ..Lease::default() });
        let command = Command::from(Kind::LeaseGrant(pb::LeaseGrantRequest { id, ttl }));
        self.send_request(index, 0, |process| PendingCall::Grant { id, call: process.propose(&command) });
    }

    pub(super) fn record_grant(&mut self, id: i64, sent_at: u64) {
        self.coverage.count("lease granted");
        let seconds = self.leases.leases[&id].seconds;
        self.record_promise(id, sent_at, seconds);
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
            let command = as_root(Kind::LeaseRevoke(pb::LeaseRevokeRequest { id }));
            self.propose_command(index, &command, &[Rejection::LeaseNotFound]);
        }
    }

    /// Records a promise to a client. The time of the lease begins with the client's request.
    fn record_promise(&mut self, id: i64, sent_at: u64, seconds: i64) {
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
    pub(super) fn check_applied_command(&mut self, applied: &AppliedCommand) {
        let seed = self.seed;
        if let Some(Kind::LeaseRevoke(request)) = &applied.command.kind {
            self.leases.last_ended = Some(request.id);
            // The leader may not have applied the revocation yet. Random renewals would seldom meet that moment.
            if !self.is_quiet {
                let via = self.random_machine();
                self.send_renewal(via, request.id);
            }
        }
        match &applied.command.kind {
            Some(Kind::MemberChange(change)) => self.track_member_change(change),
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
            Some(Kind::LeaseRevoke(_)) => self.coverage.count("lease revoked"),
            Some(Kind::LeaseCheckpoint(_)) if applied.command.only_in_term == 0 => {
                self.coverage.count("checkpoint cleared");
            }
            Some(Kind::Compact(_)) => self.coverage.count("compaction"),
            _ => {}
        }
    }

    /// Takes the place of the timer in the expiry job, and proposes checkpoints far more often than a server does.
    pub(super) fn run_expiry_job(&mut self, index: usize) {
        let (now, clock, machine) = (self.now, self.clock(index), &mut self.machines[index]);
        let Some(process) = &mut machine.process else { return };
        process.expiry.take_if(|expiry| expiry.try_recv() != Err(TryRecvError::Empty));
        if process.expiry.is_some() || machine.next_lease_check > now {
            return;
        }
        machine.next_lease_check = now + LEASE_CHECK_UNITS;
        let status = process.handle.status();
        if !status.is_leader || !process.leader.lead(status.term) {
            return;
        }
        process.expiry = Some(process.expire(status.term));
        if machine.next_checkpoint <= now {
            machine.next_checkpoint = now + CHECKPOINT_UNITS;
            let long = process.leases.to_checkpoint(clock, UNIT * 100);
            process.leases.propose_checkpoint(&long, clock, |remaining| {
                if !remaining.is_empty() {
                    self.coverage.count("checkpoint");
                    drop(
                        process.propose(&Command {
                            only_in_term: status.term.0,
                            ..checkpoint(remaining).into()
                        }),
                    );
                }
            });
        }
        self.run_machine(index);
    }

    /// Renews a lease that lives, or the one that has ended last.
    pub(super) fn renew(&mut self, via: usize) {
        let id = if self.random.random_ratio(1, 4) { self.leases.last_ended } else { self.random_lease() };
        id.into_iter().for_each(|id| self.send_renewal(via, id));
    }

    /// Sends a renewal through any member.
    fn send_renewal(&mut self, via: usize, id: i64) {
        let Some(process) = self.running_process(via) else { return };
        let leader = process.handle.last_known_leader().0;
        let from = self.machines[via].id.0;
        if leader == 0 || (leader != from && self.is_lost(from, leader)) {
            return;
        }
        let delay = if leader == from { 0 } else { self.random.random_range(1..30) };
        let is_after_end = !self.committed.naive.leases.contains_key(&id);
        let (stage, leader) = (Stage::ToLeader { arrives: self.now + delay }, index_of(leader));
        self.leases.renewals.push(Renewal { id, sent_at: self.now, is_after_end, via, leader, stage });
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
        let (now, index) = (self.now, renewal.leader);
        let current_start = self.machines[index].process.as_ref().map(|_| self.machines[index].start_count);
        match &mut renewal.stage {
            Stage::ToLeader { arrives } | Stage::ToClient { arrives, .. } if *arrives > now => {}
            &mut Stage::ToClient { seconds, .. } => {
                self.check_renewal(&renewal, seconds);
                return None;
            }
            Stage::ToLeader { .. } => {
                let call = self.running_process(index)?.renew(LeaseId(renewal.id));
                renewal.stage = Stage::AtLeader { since: now, start_count: current_start?, call };
                self.run_machine(index);
            }
            Stage::AtLeader { start_count, .. } if Some(*start_count) != current_start => return None,
            Stage::AtLeader { .. } if !self.is_running(index) => {}
            Stage::AtLeader { since, call, .. } => match call.try_recv() {
                Err(TryRecvError::Empty) => {}
                result => {
                    let seconds = result.ok()?.ok()?.ok()?;
                    let stall =
                        self.machines[index].process.as_ref()?.handle.progress().stall_detector.stalled_for();
                    let waited = UNIT * u32::try_from(now - *since + TICK).expect("the time fits");
                    self.coverage
                        .count_many("renewed while the log hangs", (stall > Some(2 * waited)).into());
                    let (from, to) = (self.machines[index].id.0, self.machines[renewal.via].id.0);
                    if from != to && self.is_lost(from, to) {
                        return None;
                    }
                    renewal.stage =
                        Stage::ToClient { arrives: now + self.random.random_range(1..30), seconds };
                }
            },
        }
        Some(renewal)
    }

    /// Checks the answer to a renewal. Its lease was granted before the client sent it.
    fn check_renewal(&mut self, renewal: &Renewal, seconds: i64) {
        let (seed, id) = (self.seed, renewal.id);
        if seconds > 0 {
            self.coverage.count("lease renewed");
            assert!(!renewal.is_after_end, "seed {seed}: lease {id} is renewed after its revocation");
            return self.record_promise(id, renewal.sent_at, seconds);
        }
        self.coverage.count("lease gone");
        let is_live = self.committed.naive.leases.contains_key(&id);
        assert!(!is_live, "seed {seed}: lease {id} is reported as expired at {}, but lives", self.now);
    }

    pub(super) fn has_no_leases(&self) -> bool {
        self.committed.naive.leases.is_empty() && self.leases.renewals.is_empty()
    }
}

/// The leader's `apply` is stuck, so no read barrier ends. A restarted leader has noted no grant of its earlier term.
#[test]
fn without_a_barrier_only_a_lease_that_no_entry_grants_is_unknown() {
    for restarts in [false, true] {
        let mut script = Script::with_learners(1, 1);
        script.elect(1);
        script.blocked_apply = Some(1);
        write(&mut script, 2, Kind::LeaseGrant(pb::LeaseGrantRequest { id: 5, ttl: 60 }));
        if restarts {
            script.crash(1);
            script.start(1);
            script.elect(1);
        }
        let [mut granted, mut unknown] = [5, 6].map(|id| script.process(1).renew(LeaseId(id)));
        script.settle(|_| true);
        assert!(matches!(granted.try_recv(), Err(TryRecvError::Empty)));
        assert_eq!(matches!(unknown.try_recv(), Ok(Ok(Ok(0)))), !restarts);
        script.blocked_apply = None;
        let renewed = (0..10).find_map(|_| {
            run_ticks(&mut script, &[1], 1, |_| true);
            granted.try_recv().ok()
        });
        assert!(matches!(renewed, Some(Ok(Ok(60)))), "{renewed:?}");
    }
}
