//! A simulated cluster under a seed, with its machines, network, clients and faults. It owns the time.
//!
//! Checks during the run:
//! - Each term has one leader.
//! - All members apply the same entry with the same outcomes at each index.
//! - A write gets a higher revision than everything that any member had applied before its request.
//! - A write is applied at most once, and never if it was refused.
//! - A read is at least as new as everything that any member had applied before its request.
//! - `leases`, `tokens`, `watches` and `resources` list the checks of these.
//!
//! Checks after the end of all faults:
//! - The cluster accepts a write within a bounded time.
//! - All members become equal, and have everything acknowledged.
//! - Removed members have stopped, and no other is sick.
//!
//! A third of the runs then continue with lasting faults and a long idle phase (`degraded`), and repeat these checks.
//!
//! `incident` is another kind of run, with one fault and checks of its own. `reluctance` has the runs with
//! `--avoid-leading`.

mod avoid_leading;
mod checks;
mod clients;
mod degraded;
mod failover;
mod faults;
mod health;
mod incident;
mod leases;
mod local_faults;
mod machines;
mod operator;
mod resources;
mod scheduler;
mod tokens;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::committed::CommittedLog;
use super::disks::Disks;
use super::process::{ELECTION_TICKS, Process, SnapshotInTransit};
use crate::base::clock::Clock;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::Message;
use crate::tests::coverage::Coverage;
use crate::wire::etcdserverpb as pb;
use clients::PendingRequest;
use leases::LeaseClients;
use local_faults::LocalFault;
use resources::Traffic;
use tokens::TokenClients;
use watches::WatchClient;

pub use incident::INCIDENTS;

/// Units of time per heartbeat.
const TICK: u64 = 10;
/// This makes a heartbeat interval of 100 ms.
const UNIT: Duration = Duration::from_millis(10);
const SECOND: u64 = 100;
const FAULT_PHASE_UNITS: u64 = 6000;
const ELECTION_UNITS: u64 = TICK * ELECTION_TICKS as u64;
/// Without faults, the cluster must have a leader and equal members within this time. Some elections may be split.
const QUIET_UNITS: u64 = 40 * ELECTION_UNITS;
/// As with the defaults of etcd.
const REQUEST_TIMEOUT: u64 = 70 * TICK;
const KEYS: usize = 6;

struct Machine {
    id: MemberId,
    disks: Disks,
    process: Option<Process>,
    /// For a machine added to an existing cluster: the members at that time.
    existing_members: Option<BTreeSet<u64>>,
    start_count: u64,
    /// Units between its ticks. They differ by machine, as clocks drift.
    tick_period: u64,
    clock: Clock,
    /// When the timer of its loop fires, on that clock.
    wakes_at: Instant,
    /// Until then, it neither ticks nor receives messages.
    paused_until: u64,
    /// When it starts again if it is stopped. A machine that was never a member has `u64::MAX`.
    restart_at: u64,
    /// From then on, the others find its ports closed. That is `None` while it runs, and after a power cut.
    ports_closed_at: Option<u64>,
    local_fault: Option<LocalFault>,
    local_fault_until: u64,
    /// The end of the flush for which its loop waits.
    flush_done_at: Option<u64>,
    /// Peers that have connected since the last start without being known members.
    unknown_peers: BTreeSet<u64>,
    /// It knows of its removal, and stops then.
    stops_at: Option<u64>,
    has_stopped: bool,
    /// The times of the next check for expired leases and of the next checkpoint.
    next_lease_check: u64,
    next_checkpoint: u64,
}

pub struct Simulation {
    random: SmallRng,
    seed: u64,
    now: u64,
    /// Whether faults and load have ended.
    is_quiet: bool,
    /// A good network delivers each message within a few units.
    has_good_network: bool,
    machines: Vec<Machine>,
    /// The ids of the members that start with `--avoid-leading`.
    avoids_leading: BTreeSet<u64>,
    committed: CommittedLog,
    initial_members: Vec<pb::Member>,
    /// Messages on their way, by arrival. The number separates those of the same moment.
    messages: BTreeMap<(u64, u64), Message>,
    /// Snapshots on their way, by arrival.
    snapshots: BTreeMap<(u64, u64), SnapshotInTransit>,
    sent: u64,
    /// Links that lose all messages now: from, to.
    cut_links: BTreeSet<(u64, u64)>,
    loss_percent: u32,
    /// The traffic on each link, from and to. It is only counted while a degraded cluster is idle.
    idle_traffic: Option<BTreeMap<(u64, u64), Traffic>>,
    requests: Vec<PendingRequest>,
    puts: u64,
    /// The values of the puts that were applied, or refused so that the server may repeat them.
    decided_puts: BTreeSet<u64>,
    leaders: BTreeMap<u64, MemberId>,
    key_revisions: [i64; KEYS],
    /// The revisions of the acknowledged puts.
    revisions: BTreeSet<i64>,
    leases: LeaseClients,
    tokens: TokenClients,
    watches: Vec<WatchClient>,
    trace: DefaultHasher,
    pub coverage: Coverage,
}

impl Machine {
    fn new(id: u64, random: &mut SmallRng) -> Self {
        let clock = Clock::manual();
        Self {
            id: MemberId(id),
            disks: Disks::default(),
            process: None,
            existing_members: None,
            start_count: 0,
            tick_period: random.random_range(TICK - 1..=TICK + 1),
            wakes_at: clock.now(),
            clock,
            paused_until: 0,
            restart_at: random.random_range(0..TICK),
            ports_closed_at: None,
            local_fault: None,
            local_fault_until: 0,
            flush_done_at: None,
            unknown_peers: BTreeSet::new(),
            stops_at: None,
            has_stopped: false,
            next_lease_check: 0,
            next_checkpoint: 0,
        }
    }
}

fn member(id: u64, url: u64, is_learner: bool) -> pb::Member {
    pb::Member { id, peer_ur_ls: vec![format!("http://{id}:{url}")], is_learner, ..pb::Member::default() }
}

fn index_of(id: u64) -> usize {
    usize::try_from(id - 1).expect("ids are small")
}

impl Simulation {
    pub fn new(seed: u64, voters: u64, learners: u64) -> Self {
        let initial_members: Vec<_> = (1..=voters + learners).map(|id| member(id, 0, id > voters)).collect();
        let mut random = SmallRng::seed_from_u64(seed);
        let machines = initial_members.iter().map(|member| Machine::new(member.id, &mut random)).collect();
        Self {
            random,
            seed,
            now: 0,
            is_quiet: false,
            has_good_network: false,
            machines,
            avoids_leading: BTreeSet::new(),
            committed: CommittedLog::new(&initial_members),
            initial_members,
            messages: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            sent: 0,
            cut_links: BTreeSet::new(),
            loss_percent: 0,
            idle_traffic: None,
            requests: Vec::new(),
            puts: 0,
            decided_puts: BTreeSet::new(),
            leaders: BTreeMap::new(),
            key_revisions: [0; KEYS],
            revisions: BTreeSet::new(),
            leases: LeaseClients::default(),
            tokens: TokenClients::default(),
            watches: (0..3).map(|_| WatchClient::default()).collect(),
            trace: DefaultHasher::new(),
            coverage: Coverage::default(),
        }
    }

    /// Runs with faults and load, then without, and checks the end. Returns a hash of all events.
    pub fn run(&mut self) -> u64 {
        while self.now < FAULT_PHASE_UNITS {
            if self.random.random_ratio(1, 120) {
                self.inject_random_fault();
            }
            self.disturb_catch_up();
            self.remove_peer_of_lagging_leader();
            self.inject_heavy_entry();
            if self.random.random_ratio(1, 250) {
                self.change_members();
            }
            if self.random.random_ratio(1, 30) {
                self.act_as_user();
            }
            self.step();
        }
        self.clear_faults();
        let before = self.revisions.len();
        self.run_until("the cluster accepts no write without faults", QUIET_UNITS, |cluster| {
            // Two voters need each other's disk. A late removal may have left only two.
            if cluster.committed.voters().len() <= 2 {
                cluster.clear_local_faults();
            }
            cluster.send_single_write();
            cluster.revisions.len() > before
        });
        self.clear_local_faults();
        self.finish()
    }

    /// The end of every run, after its faults and load. Returns a hash of all events.
    fn finish(&mut self) -> u64 {
        self.settle();
        // The other choices by seed have no divisor in common with 3, so each of them gets such runs.
        if self.seed.is_multiple_of(3) {
            self.run_degraded();
            self.settle();
        }
        self.trace.finish()
    }

    /// Runs without faults and load until nothing changes any more, and checks the end.
    fn settle(&mut self) {
        self.run_until("the members do not become equal", QUIET_UNITS, |cluster| cluster.is_in_sync());
        self.run_until("leases do not expire", leases::MAX_LEASE_UNITS, |cluster| cluster.has_no_leases());
        self.run_until("removed members do not stop", QUIET_UNITS, |cluster| cluster.removed_have_stopped());
        self.run_until("the members do not become equal again", QUIET_UNITS, |cluster| cluster.is_in_sync());
        // A grant whose client had given up may have arrived late.
        self.run_until("late leases do not expire", leases::MAX_LEASE_UNITS, |cluster| {
            cluster.has_no_leases() && cluster.is_in_sync()
        });
        self.check_final_state();
        self.check_queues_drain();
    }

    fn run_until(&mut self, failure: &str, units: u64, mut is_reached: impl FnMut(&mut Self) -> bool) {
        let deadline = self.now + units;
        while !is_reached(self) {
            assert!(self.now < deadline, "seed {}: {failure}: {}", self.seed, self.description());
            self.step();
        }
    }

    /// Advances the time by one unit.
    fn step(&mut self) {
        self.now += 1;
        for index in 0..self.machines.len() {
            if self.machines[index].local_fault_until <= self.now {
                self.clear_local_fault(index);
            }
            let machine = &self.machines[index];
            // Rounded up, so that a tick is due after exactly `period` units.
            let nanoseconds = u64::try_from(UNIT.as_nanos()).expect("the unit fits") * TICK;
            machine.clock.advance(Duration::from_nanos(nanoseconds.div_ceil(machine.tick_period)));
            if machine.process.is_none() && !machine.has_stopped && machine.restart_at <= self.now {
                self.start(index);
            }
        }
        while let Some(first) = self.messages.first_entry()
            && first.key().0 <= self.now
        {
            let message = first.remove();
            self.deliver(message);
        }
        while let Some(first) = self.snapshots.first_entry()
            && first.key().0 <= self.now
        {
            let snapshot = first.remove();
            self.deliver_snapshot(&snapshot);
        }
        for index in 0..self.machines.len() {
            self.break_links(index);
            self.advance(index);
        }
        self.generate_load();
        self.check_responses();
        self.step_renewals();
        self.step_watches();
    }

    /// The time on a machine's own clock.
    fn clock(&self, index: usize) -> Instant {
        self.machines[index].clock.now()
    }

    fn is_running(&self, index: usize) -> bool {
        let machine = &self.machines[index];
        machine.process.is_some() && machine.paused_until <= self.now
    }

    fn running_process(&mut self, index: usize) -> Option<&mut Process> {
        if self.is_running(index) { self.machines[index].process.as_mut() } else { None }
    }

    fn random_machine(&mut self) -> usize {
        self.random.random_range(0..self.machines.len())
    }

    fn description(&self) -> String {
        let describe = |machine: &Machine| match &machine.process {
            Some(process) => format!(
                "{}: term {}, leader {}, applied {:?}, members {:?}, sick: {}",
                machine.id,
                process.handle.status().term,
                process.handle.status().leader,
                process.applied(),
                process.raft_membership().list().iter().map(|member| member.id).collect::<Vec<_>>(),
                self.is_unhealthy(index_of(machine.id.0))
            ),
            None => format!("{} is down", machine.id),
        };
        let machines = self.machines.iter().map(describe).collect::<Vec<_>>().join("; ");
        let voters = self.committed.voters();
        format!("at {}, index {}, voters {voters:?}: {machines}", self.now, self.committed.index())
    }
}
