//! Reads the seed and scale that control all randomized tests.
//!
//! - `DECKLOG_SEED` is the first seed. Without it, each test draws one.
//! - `DECKLOG_SCALE` multiplies the number of cases. The numbers in the sources are those of scale 1, which the gate
//!   uses. The default is 0.1, and 0 runs a single case.

use std::env::{self, VarError};
use std::str::FromStr;

use proptest::test_runner::{Config, RngSeed};

const DEFAULT_SCALE: f64 = 0.1;

fn setting<T: FromStr>(name: &str) -> Option<T> {
    match env::var(name) {
        Err(VarError::NotPresent) => None,
        text => Some(
            text.ok().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{name} is not a number")),
        ),
    }
}

/// Returns `DECKLOG_SCALE`. Tests that assert that every kind of event occurred check the scale first, because such
/// assertions hold only with enough cases.
pub fn scale() -> f64 {
    let scale = setting("DECKLOG_SCALE").unwrap_or(DEFAULT_SCALE);
    assert!(scale.is_finite() && scale >= 0.0, "DECKLOG_SCALE must be 0 or more");
    scale
}

/// The number of cases for a test that has `in_gate` of them at scale 1.
pub fn cases(in_gate: u64) -> u64 {
    ((in_gate as f64 * scale()).round() as u64).max(1)
}

/// Returns the seed of a test, and prints it, so that a failure can be replayed.
pub fn seed() -> u64 {
    let seed = setting("DECKLOG_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    println!("DECKLOG_SEED={seed} DECKLOG_SCALE={}", scale());
    seed
}

/// Consecutive seeds for independent cases. Each is printed before its case, so the last line replays a failure.
pub fn seeds(in_gate: u64) -> impl Iterator<Item = u64> {
    let first = seed();
    (0..cases(in_gate))
        .map(move |case| first.wrapping_add(case))
        .inspect(|seed| println!("DECKLOG_SEED={seed} DECKLOG_SCALE=0"))
}

/// The configuration of a property test that has `in_gate` cases at scale 1.
pub fn properties(in_gate: u64) -> Config {
    let config = Config::with_cases(cases(in_gate) as u32);
    // proptest limits the total of rejected inputs, which grows with the number of cases.
    let max_global_rejects = config.max_global_rejects.max(cases(config.max_global_rejects.into()) as u32);
    Config { rng_seed: RngSeed::Fixed(seed()), max_global_rejects, ..config }
}
