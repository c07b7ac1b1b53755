//! Tests of the history checker. It must accept the histories of correct clusters, and refuse every kind of corruption.

mod brute_force;
mod corruptions;
mod generate;
mod watching;

use super::check;
use super::history::{History, Operation, Outcome, Request};
use crate::support::seeds::{scale, seed, seeds};
use generate::{SMALL, Size, generate};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const RUNS: u64 = 80;

fn assert_accepted(history: &History, seed: u64, name: &str) {
    if let Err(violation) = check(history) {
        panic!("seed {seed}: {name} was refused, {violation}");
    }
}

#[test]
fn history_keeps_its_content_in_json() {
    let history = generate(1, SMALL).history;
    assert_eq!(History::from_json(&history.to_json()).expect("the JSON form can be read"), history);
}

#[test]
fn histories_of_correct_clusters_are_accepted() {
    let mut total = super::Summary::default();
    for seed in seeds(RUNS) {
        let history = generate(seed, SMALL).history;
        match check(&history) {
            Ok(summary) => {
                total.revisions += summary.revisions;
                total.by_unknown_writes += summary.by_unknown_writes;
                total.by_expired_leases += summary.by_expired_leases;
                total.events += summary.events;
            }
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }
    println!("{total:?}");
    if scale() >= 1.0 {
        assert!(
            total.by_unknown_writes > 0 && total.by_expired_leases > 0 && total.events > 0,
            "a kind of revision or the events are missing: {total:?}"
        );
    }
}

/// Dropping responses or watchers from a correct history must not make the checker reject it.
#[test]
fn incomplete_histories_are_accepted() {
    for seed in seeds(RUNS) {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut history = generate(seed, SMALL).history;
        let forget = |operation: &mut Operation| operation.outcome = Outcome::Unknown;
        history.operations.iter_mut().filter(|_| random.random_ratio(1, 8)).for_each(forget);
        assert_accepted(&history, seed, "a history with missing answers");
        history.watchers.truncate(1);
        assert_accepted(&history, seed, "a history with one watch");
    }
}

#[test]
fn large_histories_are_accepted() {
    let size = Size { clients: 20, operations: 100_000, keys: 20 };
    let history = generate(seed(), size).history;
    let started = std::time::Instant::now();
    let summary = check(&history);
    println!("{:?} for {summary:?}", started.elapsed());
    let violation = summary.err().map(|violation| violation.to_string());
    assert_eq!(violation, None);
    assert!(history.operations.iter().any(|operation| matches!(operation.request, Request::Txn { .. })));
}
