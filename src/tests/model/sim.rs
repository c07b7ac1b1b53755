//! Crash tests of a single member, in one thread and under a seed. Raft, log, apply, key space, leases, store and
//! watch hub are the real ones. Any call of the disk or the store can fail, and a crash loses or tears unsynced data.
//!
//! Checks after every crash:
//! - The state equals the naive model after an exact prefix of the proposals, with everything acknowledged.
//! - No lease ends before the time promised to its client.
//! - Watchers continue without a gap or a repeat, and have seen no event that was lost.
//!
//! `tests::cluster` also runs single members, but with a few kinds of commands, and with no failing store.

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
/// From this number on, the runs cover every event that the simulation knows.
const MANY_RUNS: u64 = 300;
const STARTS: usize = 6;
/// What must happen in the runs of the gate. With `RARE_EVENTS`, that is a fault in every kind of call that writes.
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
    &["watcher compacted", "log: rename .wal", "log: remove .wal", "store: retain", "store: defragment"];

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

/// The machine stops at each call of its second run in turn. In the third run it stops at a random call.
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
    // Below scale 1, only a sample of the calls is tried.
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
