//! Runs with a single *incident*: one fault in a cluster of three voters with a good network, under the usual load.
//! With many random faults at once, almost any delay can be justified, so the guarantees about health and timing are
//! checked here. A *local fault* affects the disks or `apply` of a machine that keeps running.
//!
//! - Only a voter with a local fault ever becomes unhealthy. Without a fault, no member does.
//! - No member becomes unhealthy if a local fault takes effect on all of them at once, or after a stall shorter than
//!   the request timeout.
//! - The leader always accepts clients.
//! - A voter that stays behind a working leader, or whose store is full, becomes unhealthy, and does so only once.
//! - A member with a full store keeps applying entries, so that its watches continue.
//! - With one faulty voter, a client that knows all endpoints is served again within `MAX_OUTAGE`.
//! - A leader without a fault stays the leader. One with a lasting fault is replaced, and leadership does not flap.
//! - A leader whose connections break is replaced in a single election, before the election timeout.
//! - After the incident, all members serve again and have the same state.

use std::hash::Hash;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::failover::FailoverClient;
use super::local_faults::LocalFault;
use super::{ELECTION_UNITS, QUIET_UNITS, REQUEST_TIMEOUT, SECOND, Simulation, TICK, index_of};

/// The longest time for which a client that knows all endpoints may go unserved. The worst case is a leader whose
/// stalled store blocks `apply`: it transfers leadership after 5 s, and becomes unhealthy one request timeout later.
/// The remainder allows for clock drift and for the client's interval between calls.
const MAX_OUTAGE: u64 = 15 * SECOND;
/// The longest stall that must not make a member unhealthy. It is below the request timeout even on the fastest clock,
/// and leaves time to catch up.
const MAX_SHORT_STALL: u64 = 58 * SECOND / 10;
/// The duration of a long incident (the single fault of a run), which gives a leader enough time to compare its disk
/// latencies with its followers'.
const LONG_INCIDENT: u64 = 25 * SECOND;
/// The time within which the cluster must recover after an incident. It is long because a full WAL checks only every 30
/// s whether its disk has free space again.
const MAX_RECOVERY: u64 = 45 * SECOND;
/// The number of combinations of fault and victim (which members get the fault). The two counts are coprime, so this
/// many consecutive seeds cover every combination.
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
    /// The index of the machine with the fault, or of a follower if all machines have it. The client connects to this
    /// machine first, unless it is the learner.
    machine: usize,
    started_at: u64,
    /// The duration of the fault, in simulation time units.
    units: u64,
    /// Whether only the leader crashes, and its peers notice because their connections to it break.
    breaks_leader_links: bool,
}

/// What the health and leadership checks have observed since the run's single fault started.
#[derive(Default)]
struct Observations {
    terms_before: usize,
    term_before: u64,
    /// The number of consecutive time units for which a leader has been unhealthy.
    unhealthy_leader_units: u64,
    is_unhealthy: bool,
    was_unhealthy: bool,
    /// The commit index one second ago, which a member with a full store must have applied by now.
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

    /// Returns whether the fault is a lagging `apply` on the leader. A leader that is merely busy is not replaced,
    /// because the same load would slow down its successor.
    fn has_busy_leader(&self) -> bool {
        self.victim == Victim::Leader && matches!(self.local_fault(), Some(LocalFault::ApplyLags(_)))
    }

    /// Returns whether the lag of the victim (the faulty member) may stay just below the threshold for becoming
    /// unhealthy. A write also has to reach the leader, so writes through the victim can time out repeatedly, as on a
    /// slow etcd member. A client is then served only if it switches endpoints after a failure.
    fn is_borderline(&self) -> bool {
        match self.local_fault() {
            Some(LocalFault::WalSlow(units)) => units.end > SECOND,
            Some(LocalFault::ApplyLags(units)) => units.contains(&REQUEST_TIMEOUT),
            _ => false,
        }
    }

    /// Returns whether all members have the fault, but it takes effect on each at a different time, so that the first
    /// one correctly becomes unhealthy. A full disk affects a WAL only when its current segment is full. A lagging
    /// `apply` may delay an entry that the leader had applied just before the fault.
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
                // A crashed member is behind after its restart, but not for long enough to become unhealthy.
                Fault::None | Fault::Crash => false,
                Fault::Local(LocalFault::WalFull | LocalFault::StoreFull | LocalFault::DiskFull) => true,
                Fault::Local(LocalFault::StoreStalled) => false,
                Fault::Local(LocalFault::ApplyLags(units)) if units.end < MAX_SHORT_STALL => false,
                Fault::Local(_) => self.is_long(),
            }
    }

    /// Returns how long after the start of the fault the faulty member must be unhealthy, or `None` if it may stay
    /// healthy.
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
            // Some of the leader's fsyncs take longer than an election timeout, which causes an election. The member is
            // slow, but not slow enough to report its disk as faulty, so it may win that election and later lose
            // leadership again.
            (Victim::Leader, Fault::Local(LocalFault::WalSlow(_))) if self.is_borderline() => 3,
            // Each member's WAL runs out of space, and later finds free space, at a different time.
            (Victim::All, Fault::Local(local_fault)) if local_fault.fills_wal() => 4,
            // A leader may transfer leadership based on its followers' disk health reports from before the fault.
            (Victim::All, Fault::Local(LocalFault::StoreFull)) => 2,
            _ => 1,
        }
    }
}

impl Simulation {
    /// Creates the cluster for `run_incident`: three voters, plus a learner if the seed makes a learner the faulty
    /// member.
    pub fn for_incident(seed: u64) -> Self {
        Self { has_good_network: true, ..Self::new(seed, 3, (victim_of(seed) == Victim::Learner).into()) }
    }

    /// Runs the single-fault scenario that the seed selects, and checks health, leadership and the client's outage
    /// throughout. Returns a hash of all events.
    pub fn run_incident(&mut self) -> u64 {
        self.run_until("no leader is elected", QUIET_UNITS, |cluster| cluster.revisions.len() > 5);
        let incident = self.start_incident();
        let mut client = FailoverClient::new(incident.machine % 3, self.now, incident.is_borderline());
        let term_before = *self.leaders.last_key_value().expect("a member has led").0;
        let mut observed =
            Observations { terms_before: self.leaders.len(), term_before, ..Observations::default() };
        let ends_at = incident.started_at + incident.units;
        while self.now < ends_at + 3 * SECOND || client.served_at < ends_at || observed.is_unhealthy {
            // Make no entry count as huge (which holds back the entries after it) if all members have the fault,
            // because that would leave one member further behind than its peers.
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
        // The second range of `apply` lags is around the request timeout, where a member's health could flap.
        let lags = [SECOND / 2..2 * SECOND, 4 * SECOND..8 * SECOND, 9 * SECOND..12 * SECOND];
        Fault::Local(match self.seed % FAULTS {
            0 => return Fault::None,
            1 => return Fault::Crash,
            2 => LocalFault::WalStalled,
            3 => LocalFault::WalSlow(10..25),
            // Use shorter fsyncs if all members are slow, because elections fail if every fsync takes 0.3 to 1.5 s, as
            // it does when only one member is slow.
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
        // An unhealthy member can win an election, and re-evaluates its health only at its next tick. So allow two
        // ticks.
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
