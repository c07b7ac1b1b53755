//! One incident in a cluster of three voters and a good network, under the usual load. Among many random faults almost
//! any delay has an excuse, so the promises about health and time are checked here:
//!
//! - Only a voter with a trouble is ever sick. So without a fault nobody is.
//! - If all members have a trouble at the same time, nobody is sick. Nor after a stall that is shorter than the request timeout.
//! - The leader always accepts clients.
//! - A voter that stays behind a working leader, or whose store is full, becomes sick, and only once.
//! - A member with a full store keeps applying entries, so that its watches continue.
//! - With one faulty voter, a client with all endpoints is served again within `MAX_OUTAGE`.
//! - A leader without a trouble keeps leading. One with a lasting trouble is replaced, and leadership does not circle.
//! - A leader whose connections break is replaced by a single election, before the election timeout.
//! - Afterwards all members serve again, and are equal.

use std::hash::Hash;

use rand::Rng;
use rand::seq::IndexedRandom;

use super::failover::FailoverClient;
use super::local_faults::LocalFault;
use super::{ELECTION_UNITS, QUIET_UNITS, REQUEST_TIMEOUT, SECOND, Simulation, TICK, index_of};

/// The worst case is a leader whose store hangs. It hands over after 5 s, and is sick a request timeout later. The rest
/// is for the drift of clocks, and for the pauses of the client.
const MAX_OUTAGE: u64 = 15 * SECOND;
/// This is below the request timeout also on the fastest clock, with time to catch up.
const MAX_SHORT_STALL: u64 = 58 * SECOND / 10;
/// Long enough for a leader to compare its disks with those of the others.
const LONG_INCIDENT: u64 = 25 * SECOND;
/// A log tries only every 30 s whether its disk has space again.
const MAX_RECOVERY: u64 = 45 * SECOND;
/// The numbers of faults and of victims have no common divisor, so this many seeds in a row have each pair.
pub const INCIDENTS: u64 = FAULTS * VICTIMS.len() as u64;
const FAULTS: u64 = 13;
const VICTIMS: [Victim; 4] = [Victim::Follower, Victim::Leader, Victim::All, Victim::Learner];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Follower,
    Leader,
    All,
    Learner,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Crash,
    Local(LocalFault),
}

#[derive(Debug)]
struct Incident {
    fault: Fault,
    victim: Victim,
    /// The machine at which the client begins. Unless all have the fault, it is the one that has it.
    machine: usize,
    started_at: u64,
    units: u64,
    /// Only the leader dies, and the others notice it.
    breaks_leader_links: bool,
}

/// What has happened since the start of the incident.
#[derive(Default)]
struct Observations {
    terms_before: usize,
    term_before: u64,
    /// The units for which a leader has been sick without a break.
    unhealthy_leader_units: u64,
    is_unhealthy: bool,
    was_unhealthy: bool,
    /// The committed index at the last full second.
    committed: u64,
}

impl Incident {
    fn local_fault(&self) -> Option<&LocalFault> {
        if let Fault::Local(local_fault) = &self.fault { Some(local_fault) } else { None }
    }

    fn is_long(&self) -> bool {
        self.units == LONG_INCIDENT
    }

    fn hits_one_voter(&self) -> bool {
        matches!(self.victim, Victim::Follower | Victim::Leader)
    }

    /// A leader that is only busy is not replaced, because the same load would hold up the next one.
    fn has_busy_leader(&self) -> bool {
        self.victim == Victim::Leader && matches!(self.local_fault(), Some(LocalFault::ApplyLags(_)))
    }

    /// The victim may stay just below the limit of sickness. A write also has to get to the leader, so it can time out
    /// there again and again, as at a slow member of etcd. Only a client that leaves after a failure is then served.
    fn is_borderline(&self) -> bool {
        match self.local_fault() {
            Some(LocalFault::WalSlow(units)) => units.end > SECOND,
            Some(LocalFault::ApplyLags(units)) => units.contains(&REQUEST_TIMEOUT),
            _ => false,
        }
    }

    /// All members have the trouble, but it hits each at a time of its own, and the first one is rightly sick. A log
    /// fills when its segment ends. And `apply` may be late with an entry that the leader had finished just before.
    fn is_staggered(&self) -> bool {
        let is_long_lag = |local_fault: &LocalFault| matches!(local_fault, LocalFault::ApplyLags(units) if units.end > MAX_SHORT_STALL);
        self.victim == Victim::All
            && self
                .local_fault()
                .is_some_and(|local_fault| local_fault.fills_wal() || is_long_lag(local_fault))
    }

    fn may_be_unhealthy(&self) -> bool {
        self.hits_one_voter()
            && match &self.fault {
                // After a restart it is behind, but has not been so for long.
                Fault::None | Fault::Crash => false,
                Fault::Local(LocalFault::WalFull | LocalFault::StoreFull | LocalFault::DiskFull) => true,
                Fault::Local(LocalFault::StoreStalled) => false,
                Fault::Local(LocalFault::ApplyLags(units)) if units.end < MAX_SHORT_STALL => false,
                Fault::Local(_) => self.is_long(),
            }
    }

    /// The time after which the victim must be sick.
    fn unhealthy_after(&self) -> Option<u64> {
        match self.local_fault().filter(|_| self.hits_one_voter() && !self.has_busy_leader())? {
            LocalFault::StoreFull | LocalFault::DiskFull => Some(2 * SECOND),
            LocalFault::WalStalled | LocalFault::StoreBlocksApply | LocalFault::ApplyStalled => {
                Some(MAX_OUTAGE)
            }
            LocalFault::ApplyLags(units) if units.start > REQUEST_TIMEOUT + SECOND => Some(MAX_OUTAGE),
            _ => None,
        }
    }

    fn must_replace_leader(&self) -> bool {
        let may_lead = matches!(self.local_fault(), Some(LocalFault::WalFull | LocalFault::ApplyLags(_)));
        self.victim == Victim::Leader && self.is_long() && self.fault != Fault::None && !may_lead
    }

    fn max_new_leaders(&self) -> usize {
        match (self.victim, &self.fault) {
            (Victim::Follower | Victim::Learner, _) | (_, Fault::None) => 0,
            (_, Fault::Local(LocalFault::ApplyLags(_))) => 0,
            (Victim::All, Fault::Local(LocalFault::WalSlow(_) | LocalFault::StoreSlow(_))) => 0,
            // Some of its flushes outlast an election timeout. It is not unfit, so it may win the election that follows.
            (Victim::Leader, Fault::Local(LocalFault::WalSlow(_))) if self.is_borderline() => 3,
            // Each log fills, and finds new space, at a time of its own.
            (Victim::All, Fault::Local(local_fault)) if local_fault.fills_wal() => 4,
            // A leader may act on reports from before the fault.
            (Victim::All, Fault::Local(LocalFault::StoreFull)) => 2,
            _ => 1,
        }
    }
}

impl Simulation {
    /// The cluster for `run_incident`.
    pub fn for_incident(seed: u64) -> Self {
        Self { has_good_network: true, ..Self::new(seed, 3, (victim_of(seed) == Victim::Learner).into()) }
    }

    /// Returns a hash of all events.
    pub fn run_incident(&mut self) -> u64 {
        self.run_until("no leader is elected", QUIET_UNITS, |cluster| cluster.revisions.len() > 5);
        let incident = self.start_incident();
        let mut client = FailoverClient::new(incident.machine % 3, self.now, incident.is_borderline());
        let term_before = *self.leaders.last_key_value().expect("a member has led").0;
        let mut observed =
            Observations { terms_before: self.leaders.len(), term_before, ..Observations::default() };
        let ends_at = incident.started_at + incident.units;
        while self.now < ends_at + 3 * SECOND || client.served_at < ends_at || observed.is_unhealthy {
            // If all are late, a burden would leave one member further behind than the others.
            if incident.victim != Victim::All {
                self.inject_heavy_entry();
            }
            self.step();
            client.step(self);
            self.check_health(&incident, &mut observed);
            self.check_leadership(&incident, &observed);
            let has_outage_limit = incident.victim != Victim::All && !incident.has_busy_leader();
            let outage = self.now - client.served_at;
            self.require(!has_outage_limit || outage <= MAX_OUTAGE, "the client is not served", &incident);
            self.require(self.now < ends_at + MAX_RECOVERY, "the cluster does not recover", &incident);
            if has_outage_limit {
                self.coverage.record_max("longest outage in units", outage);
            }
        }
        drop(client);
        self.is_quiet = true;
        self.finish()
    }

    fn start_incident(&mut self) -> Incident {
        let leader = index_of(self.leaders.last_key_value().expect("a member has led").1.0);
        let victim = victim_of(self.seed);
        let machine = match victim {
            Victim::Leader => leader,
            Victim::Follower | Victim::All => (leader + self.random.random_range(1..3)) % 3,
            Victim::Learner => 3,
        };
        let fault = self.choose_fault(victim);
        let is_short = self.random.random_ratio(1, 3);
        let units = if is_short { self.random.random_range(SECOND..=MAX_SHORT_STALL) } else { LONG_INCIDENT };
        let hit = if victim == Victim::All { 0..3 } else { machine..machine + 1 };
        for index in hit {
            match &fault {
                Fault::None => {}
                Fault::Crash => {
                    self.crash(index);
                    self.machines[index].restart_at = self.now + units;
                }
                Fault::Local(local_fault) => self.start_local_fault(index, local_fault.clone(), units),
            }
        }
        let breaks_leader_links =
            victim == Victim::Leader && self.machines[machine].ports_closed_at.is_some();
        Incident { fault, victim, machine, started_at: self.now, units, breaks_leader_links }
    }

    fn choose_fault(&mut self, victim: Victim) -> Fault {
        // The second lag hovers around the request timeout, where a member could flap.
        let lags = [SECOND / 2..2 * SECOND, 4 * SECOND..8 * SECOND, 9 * SECOND..12 * SECOND];
        Fault::Local(match self.seed % FAULTS {
            0 => return Fault::None,
            1 => return Fault::Crash,
            2 => LocalFault::WalStalled,
            3 => LocalFault::WalSlow(10..25),
            // If all flushes take this long, elections fail.
            4 => LocalFault::WalSlow(if victim == Victim::All { 2..10 } else { 30..3 * SECOND / 2 }),
            5 => LocalFault::WalFull,
            6 => LocalFault::StoreSlow(self.random.random_range(3 * SECOND / 2..3 * SECOND)),
            7 => LocalFault::StoreStalled,
            8 => LocalFault::StoreBlocksApply,
            9 => LocalFault::StoreFull,
            10 => LocalFault::DiskFull,
            11 => LocalFault::ApplyLags(lags.choose(&mut self.random).expect("there are lags").clone()),
            _ => LocalFault::ApplyStalled,
        })
    }

    fn check_health(&mut self, incident: &Incident, observed: &mut Observations) {
        let leads =
            |index: &usize| self.machines[*index].process.as_ref().is_some_and(|running| running.is_leader());
        let has_unhealthy_leader =
            (0..self.machines.len()).filter(leads).any(|index| self.is_unhealthy(index));
        observed.unhealthy_leader_units =
            if has_unhealthy_leader { observed.unhealthy_leader_units + 1 } else { 0 };
        // A sick member can win an election. It judges its health again at its next tick.
        self.require(observed.unhealthy_leader_units <= 2 * TICK, "the leader refuses its clients", incident);
        if incident.is_staggered() {
            return;
        }
        for index in (0..self.machines.len()).filter(|index| self.is_unhealthy(*index)) {
            let has_cause = index == incident.machine && incident.may_be_unhealthy();
            self.require(has_cause, "a member is sick without cause", incident);
        }
        let (is_unhealthy, lasted) = (self.is_unhealthy(incident.machine), self.now - incident.started_at);
        if is_unhealthy && !observed.is_unhealthy {
            self.coverage.count("sick");
            self.now.hash(&mut self.trace);
            self.require(!observed.was_unhealthy, "a member flaps", incident);
        }
        (observed.is_unhealthy, observed.was_unhealthy) =
            (is_unhealthy, observed.was_unhealthy || is_unhealthy);
        if lasted >= incident.units {
            return;
        }
        let must_be_unhealthy = incident.unhealthy_after().is_some_and(|units| lasted > units);
        self.require(is_unhealthy || !must_be_unhealthy, "a member that cannot serve is not sick", incident);
        if incident.local_fault() == Some(&LocalFault::StoreFull) && lasted.is_multiple_of(SECOND) {
            let process = self.machines[incident.machine].process.as_ref().expect("it runs");
            self.require(
                process.applied().index.0 >= observed.committed,
                "a full member falls behind",
                incident,
            );
            observed.committed = self.committed.index();
        }
    }

    fn check_leadership(&self, incident: &Incident, observed: &Observations) {
        let new_leaders = self.leaders.len() - observed.terms_before;
        self.require(new_leaders <= incident.max_new_leaders(), "leadership moves without need", incident);
        if incident.breaks_leader_links && self.now == incident.started_at + ELECTION_UNITS {
            let term = self.leaders.last_key_value().map(|(term, _)| *term);
            self.require(
                term == Some(observed.term_before + 1),
                "one early election is not enough",
                incident,
            );
        }
        if self.now == incident.started_at + incident.units && incident.must_replace_leader() {
            self.require(new_leaders > 0, "a faulty leader is not replaced", incident);
        }
    }

    fn require(&self, holds: bool, failure: &str, incident: &Incident) {
        assert!(holds, "seed {}: {failure}: {incident:?} {}", self.seed, self.description());
    }
}

fn victim_of(seed: u64) -> Victim {
    VICTIMS[usize::try_from(seed % VICTIMS.len() as u64).expect("there are few victims")]
}
