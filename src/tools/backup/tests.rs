//! A simulation of the backup. Real writers on real state machines share a target in memory, and the real restore
//! reads it. Raft, clocks and threads are simulated. `DECKLOG_BACKUP_SEED` and `DECKLOG_BACKUP_RUNS` choose the runs.
//!
//! Each restore must give exactly the state that its cluster had, or refuse. On good days, it must not refuse.

mod cluster;
mod member;
mod oracle;
mod target;
mod world;

use super::say;
use oracle::Outcomes;
use world::{Day, SimWorld};

const STEPS: usize = 400;
const STEPS_PER_CHECK: usize = 100;

#[test]
fn restores_on_bad_days_are_right_or_refused() {
    let outcomes = run_seeds(Day::Bad, 16);
    assert!(outcomes.right > 0, "no restore has succeeded: {outcomes:?}");
}

#[test]
fn restores_on_good_days_are_never_refused() {
    let outcomes = run_seeds(Day::Good, 4);
    assert!(outcomes.right > 0 && outcomes.refused.is_empty(), "{outcomes:?}");
}

fn run_seeds(day: Day, runs: u64) -> Outcomes {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("DECKLOG_BACKUP_SEED").unwrap_or_else(rand::random);
    let mut outcomes = Outcomes::default();
    for run in 0..number("DECKLOG_BACKUP_RUNS").unwrap_or(runs) {
        let seed = first.wrapping_add(run);
        say(&format!("DECKLOG_BACKUP_SEED={seed} DECKLOG_BACKUP_RUNS=1"));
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
