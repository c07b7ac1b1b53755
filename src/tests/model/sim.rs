//! Seeded, single-threaded crash tests of one member. They run the production code for raft, the WAL, `apply`, the key
//! space, leases, persistence and the watch hub. Any call to the in-memory disk or store can fail, and a crash loses or
//! tears unsynced data.
//!
//! Checks after every crash:
//! - The state equals the naive model after an exact prefix of the proposals, which includes every acknowledged one.
//! - No lease expires before the time promised to its client.
//! - Watchers resume without gaps or duplicates, and have not seen any event that the crash lost.
//!
//! `tests::cluster` also simulates single members, but with fewer kinds of commands, and without store failures.

mod known_bugs;
mod member;
mod promises;
mod simulation;
pub mod subscriber;

use crate::storage::disk::Fault;
use crate::tests::coverage::Coverage;
use crate::tests::seeds::{cases, seed, seeds};
use simulation::{PlannedFault, Simulation};

const RUNS: u64 = 100;
/// With at least this many runs, `RARE_EVENTS` must also occur.
const MANY_RUNS: u64 = 300;
const STARTS: usize = 6;
/// The events that must occur in the default number of simulation runs. Together with `RARE_EVENTS`, they include a
/// fault in every kind of disk or store call that writes.
const EVENTS: &[&str] = &[
    "unanswered kept",
    "unanswered lost",
    "refused for space",
    "clean stop",
    "restart",
    "compaction",
    "lease renewed",
    "checkpoint cleared",
    "lease expired",
    "event",
    "progress",
    "log: create .spare",
    "log: write .spare",
    "log: sync .spare",
    "log: rename .spare",
    "log: write .wal",
    "log: sync .wal",
    "log: sync the directory",
    "store: write",
    "store: flush",
];
const RARE_EVENTS: &[&str] =
    &["watcher compacted", "log: rename .wal", "log: remove .wal", "store: remove", "store: defragment"];

#[test]
fn a_member_that_crashes_keeps_its_promises() {
    let runs = cases(RUNS);
    let mut coverage = Coverage::default();
    for seed in seeds(RUNS) {
        let mut simulation = Simulation::new(seed);
        for _ in 0..STARTS {
            let planned = simulation.random_fault();
            simulation.run_member(planned);
        }
        simulation.add_to(&mut coverage);
    }
    println!("{coverage:#?}");
    if runs >= RUNS {
        coverage.require(EVENTS);
    }
    if runs >= MANY_RUNS {
        coverage.require(RARE_EVENTS);
    }
}

/// Crashes the machine at each WAL and store call of the member's second run, one call per simulation. The third run
/// then gets a random fault.
#[test]
fn promises_survive_a_crash_at_any_call() {
    let seed = seed();
    let calls_of = |simulation: &mut Simulation| {
        simulation.run_member(PlannedFault::None);
        let before = simulation.calls();
        simulation.run_member(PlannedFault::None);
        (simulation.calls().0 - before.0, simulation.calls().1 - before.1)
    };
    let (wal, store) = calls_of(&mut Simulation::new(seed));
    let mut coverage = Coverage::default();
    let in_wal = (0..wal).map(|call| PlannedFault::WalAtStartup(call, Fault::Stop));
    let all = in_wal.chain((0..store).map(|call| PlannedFault::Store(call, Fault::Stop)));
    // If `DECKLOG_SCALE` is below 1, try only a sample of the calls.
    for planned in all.step_by((wal + store).div_ceil(cases(wal + store)).max(1) as usize) {
        let mut simulation = Simulation::new(seed);
        simulation.run_member(PlannedFault::None);
        simulation.run_member(planned);
        let next = simulation.random_fault();
        simulation.run_member(next);
        simulation.run_member(PlannedFault::None);
        simulation.add_to(&mut coverage);
    }
    println!("{wal} calls of the log, {store} of the store: {coverage:#?}");
}
