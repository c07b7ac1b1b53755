//! Applies one corruption at a time to correct histories. The checker must reject every kind, wherever it is applied.

mod operations;
mod watches;

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::checker::check;
use crate::checker::report::Rule;
use crate::checker::tests::RUNS;
use crate::checker::tests::generate::{Run, SMALL, generate};
use crate::support::seeds::{scale, seeds};

/// Corrupts a history. Returns `false` if the history contains nothing that the corruption applies to.
type Corruption = fn(&mut Run, &mut SmallRng) -> bool;

/// Picks a random candidate, or returns `None` if there are none.
fn choose<T: Copy>(candidates: &[T], random: &mut SmallRng) -> Option<T> {
    (!candidates.is_empty()).then(|| candidates[random.random_range(0..candidates.len())])
}

#[test]
fn every_kind_of_corruption_is_refused() {
    let corruptions: Vec<(&str, Corruption)> = operations::ALL.iter().chain(watches::ALL).copied().collect();
    let mut refused: BTreeMap<&str, BTreeMap<Rule, u64>> = BTreeMap::new();
    for seed in seeds(RUNS) {
        for (name, corrupt) in &corruptions {
            let mut run = generate(seed, SMALL);
            let mut random = SmallRng::seed_from_u64(seed);
            if !corrupt(&mut run, &mut random) {
                continue;
            }
            let rule = match check(&run.history) {
                Ok(_) => panic!("seed {seed}: {name} was accepted"),
                Err(violation) => violation.rule,
            };
            assert_ne!(rule, Rule::Undecided, "seed {seed}: {name}");
            *refused.entry(name).or_default().entry(rule).or_default() += 1;
        }
    }
    refused.iter().for_each(|(name, rules)| println!("{name}: {rules:?}"));
    if scale() >= 1.0 {
        let missing: Vec<_> = corruptions.iter().filter(|(name, _)| !refused.contains_key(name)).collect();
        assert!(missing.is_empty(), "no history has a place for {missing:?}");
    }
}
