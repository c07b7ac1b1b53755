//! A randomized simulation of the continuous backup. Real backup writers on real state machines share an in-memory
//! target, and the real restore code reads it. Raft, clocks and threads are simulated.
//!
//! Every restore must either produce exactly the state that its cluster had, or be refused. In runs without injected
//! faults, no restore may be refused.

mod cluster;
mod member;
mod oracle;
mod target;
mod world;

use super::print_line;
use crate::tests::seeds::{scale, seeds};
use oracle::Outcomes;
use world::{Scenario, SimWorld};

const STEPS: usize = 400;
const STEPS_PER_CHECK: usize = 100;

#[test]
fn restores_with_faults_are_correct_or_refused() {
    let outcomes = run_seeds(Scenario::Faulty, 16);
    assert!(scale() < 1.0 || outcomes.correct > 0, "no restore has succeeded: {outcomes:?}");
}

#[test]
fn restores_without_faults_are_never_refused() {
    let outcomes = run_seeds(Scenario::FaultFree, 5);
    assert!(outcomes.refused.is_empty(), "{outcomes:?}");
    assert!(scale() < 1.0 || outcomes.correct > 0, "no restore has succeeded: {outcomes:?}");
}

fn run_seeds(scenario: Scenario, runs: u64) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for seed in seeds(runs) {
        let mut world = SimWorld::new(seed, scenario);
        for step in 1..=STEPS {
            world.step();
            if step % STEPS_PER_CHECK == 0 {
                oracle::check(&mut world, &mut outcomes);
            }
        }
        world.heal();
        oracle::check_healed(&world);
    }
    print_line(&format!("{outcomes:?}"));
    outcomes
}
