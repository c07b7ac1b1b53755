//! Simulated lease clients, and each member's lease expiry job on that member's clock. Renewals and expiries run the
//! production code in `leader` and `background::leases`. The checks are:
//!
//! - No lease expires before the time promised to its client, regardless of clock drift.
//! - Only the leader of an entry's term can expire a lease with that entry.
//! - A renewal fails if any member had applied the lease's revocation or expiry before the renewal was sent. A renewal
//!   never reports a live lease as expired.
//! - Without renewals, all leases expire.

use std::collections::BTreeMap;

use rand::RngExt;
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
/// The longest time for which a lease can exist without renewals: an election, the longest TTL on the slowest clock,
/// and the time to propose the expiry.
pub(super) const MAX_LEASE_UNITS: u64 =
    QUIET_UNITS + (MAX_TTL_SECONDS as u64 * SECOND + ELECTION_UNITS) * 11 / 10 + 2 * LEASE_CHECK_UNITS;

/// What the simulation knows about one lease that a client has requested.
#[derive(Default)]
struct Lease {
    seconds: i64,
    promised_until: u64,
    /// Whether a client has sent a revoke request, which permits the lease to end before `promised_until`.
    has_revoke_request: bool,
    /// The time at which a leader expired the lease.
    expired_at: Option<u64>,
}

/// A lease renewal in progress.
struct Renewal {
    id: i64,
    sent_at: u64,
    /// Whether some member had applied the lease's revocation or expiry when the renewal was sent. A watch could have
    /// exposed that to the client, so the renewal must fail.
    is_after_end: bool,
    /// The index of the machine that received the renewal from the client and forwards it to the leader.
    via: usize,
    leader: usize,
    stage: Stage,
}

enum Stage {
    ToLeader {
        arrives: u64,
    },
    /// The leader has been processing the renewal since time `since`. `start_count` identifies the leader's process,
    /// because a restart loses the renewal.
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
    /// The ID of the lease that was most recently revoked or expired.
    last_ended: Option<i64>,
}

/// Returns the fewest simulation time units that a TTL of `seconds` can last, which is on the fastest clock.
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

    /// Puts a key that is attached to a random live lease.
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

    /// Records that a grant or renewal promised the client a TTL of `seconds`, counted from when the client sent its
    /// request. Fails if the lease has already expired too early for this promise.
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

    /// Checks lease expiries, tracks membership changes and counts events. Called when the first member applies the
    /// command.
    pub(super) fn check_applied_command(&mut self, applied: &AppliedCommand) {
        let seed = self.seed;
        if let Some(Kind::LeaseRevoke(request)) = &applied.command.kind {
            self.leases.last_ended = Some(request.id);
            // Renew the lease right away, while the leader may not have applied the revocation yet. Random renewals
            // would rarely hit that window.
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

    /// Runs a machine's lease expiry job when it is due, replacing the job's timer. Proposes checkpoints far more often
    /// than a real server does.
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

    /// Renews a random live lease or, in a quarter of the cases, the lease that was most recently revoked or expired.
    pub(super) fn renew(&mut self, via: usize) {
        let id = if self.random.random_ratio(1, 4) { self.leases.last_ended } else { self.random_lease() };
        id.into_iter().for_each(|id| self.send_renewal(via, id));
    }

    /// Sends a renewal to machine `via`, which forwards it to its last known leader.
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

    /// Advances a renewal by one time unit. Returns `None` once it has completed, failed or been lost.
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

    /// Checks the TTL that a renewal returned. The lease was granted before the renewal was sent, so a TTL of 0 is
    /// correct only if the lease was revoked or has expired.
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

/// The leader's `apply` is blocked, so no read barrier completes. The leader may still report a lease as unknown if no
/// unapplied entry grants it. After a restart it may not, because it has no record of the grants from its earlier term.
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
