//! A simulation of the backup. Real writers on real state machines share a target in memory, and the real restore
//! reads it. Raft, clocks and threads are simulated.
//!
//! Each restore must give exactly the state that its cluster had, or refuse. On good days, it must not refuse.

mod cluster;
mod member;
mod oracle;
mod target;
mod world;

use super::say;
use crate::tests::seeds::{scale, seeds};
use oracle::Outcomes;
use world::{Day, SimWorld};

const STEPS: usize = 400;
const STEPS_PER_CHECK: usize = 100;

#[test]
fn restores_on_bad_days_are_right_or_refused() {
    let outcomes = run_seeds(Day::Bad, 16);
    assert!(scale() < 1.0 || outcomes.right > 0, "no restore has succeeded: {outcomes:?}");
}

#[test]
fn restores_on_good_days_are_never_refused() {
    let outcomes = run_seeds(Day::Good, 5);
    assert!(outcomes.refused.is_empty(), "{outcomes:?}");
    assert!(scale() < 1.0 || outcomes.right > 0, "no restore has succeeded: {outcomes:?}");
}

fn run_seeds(day: Day, runs: u64) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for seed in seeds(runs) {
        let mut world = SimWorld::new(seed, day);
        for step in 1..=STEPS {
            world.step();
            if step % STEPS_PER_CHECK == 0 {
                oracle::check(&mut world, &mut outcomes);
            }
        }
        world.heal();
        oracle::check_healed(&world);
    }
    say(&format!("{outcomes:?}"));
    outcomes
}
