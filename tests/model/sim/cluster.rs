//! Simulated clusters, each in one thread and under a seed. The network delays, loses, repeats and reorders messages,
//! and has partitions, also in one direction. Machines pause, have slow disks and drifting clocks, and crash at any
//! call with the loss of unsynced data. Members are added and removed meanwhile. `simulation` lists the checks.
//!
//! `DECKLOG_SIM_CLUSTERS` and `DECKLOG_SIM_SEED` choose the number of clusters and the first seed.

mod committed;
mod disks;
pub mod process;
pub mod script;
mod simulation;

use std::time::Instant;

use super::coverage::Coverage;
use crate::support::setting;
use simulation::Simulation;

const DEFAULT_CLUSTERS: u64 = 60;
/// From this number on, the runs cover every event often.
const MANY_CLUSTERS: u64 = 2000;

#[test]
fn clusters_keep_their_promises_and_recover() {
    let first = setting("DECKLOG_SIM_SEED").unwrap_or_else(rand::random);
    let clusters = setting("DECKLOG_SIM_CLUSTERS").unwrap_or(DEFAULT_CLUSTERS);
    println!("DECKLOG_SIM_SEED={first}");
    let began = Instant::now();
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let coverage = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads)
            .map(|thread| scope.spawn(move || run_share(first, thread, threads, clusters)))
            .collect();
        let mut coverage = Coverage::default();
        for thread in threads {
            coverage.add(&thread.join().expect("all seeds of the thread pass"));
        }
        coverage
    });
    let per_second = clusters as f64 / began.elapsed().as_secs_f64();
    println!("{coverage:?}: {} faults, {per_second:.1} clusters per second", coverage.faults());
    if clusters >= MANY_CLUSTERS {
        assert!(coverage.count_of("write") > 100 * clusters && coverage.count_of("read") > 50 * clusters);
        assert!(coverage.faults() > 20 * clusters && coverage.count_of("snapshot received") > 2 * clusters);
        assert!(coverage.count_of("read index asked all") > clusters);
        assert!(coverage.count_of("log read") > 2 * clusters, "{coverage:?}");
        let in_reads = ["power cut in a log read", "leadership lost in a log read"];
        assert!(in_reads.iter().all(|event| coverage.count_of(event) > clusters / 20), "{coverage:?}");
        let of_tokens = ["login", "token ended", "token write"];
        assert!(of_tokens.iter().all(|event| coverage.count_of(event) > 5 * clusters), "{coverage:?}");
        assert!(coverage.count_of("ended token passed") > clusters / 4, "{coverage:?}");
        let often =
            ["member change", "slow flush", "lease renewed", "checkpoint cleared", "lease expired", "event"];
        let seldom =
            ["voter added", "learner added", "promoted", "removed", "removed member stopped", "transfer"];
        let enough = |event: &&str| coverage.count_of(event) > clusters;
        assert!(often.iter().all(|event| coverage.count_of(event) > 2 * clusters), "{coverage:?}");
        assert!(
            seldom.iter().all(enough) && coverage.count_of("watcher compacted") > clusters,
            "{coverage:?}"
        );
    }
}

fn cluster_size(seed: u64) -> u64 {
    [3, 5, 1, 3][(seed % 4) as usize]
}

/// Runs one thread's share of the seeds: every `threads`-th one.
fn run_share(first: u64, thread: u64, threads: u64, clusters: u64) -> Coverage {
    let mut coverage = Coverage::default();
    for run in (thread..clusters).step_by(usize::try_from(threads).expect("the number of cores fits")) {
        let seed = first.wrapping_add(run);
        let mut simulation = Simulation::new(seed, cluster_size(seed));
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| simulation.run()));
        assert!(ended.is_ok(), "repeat with DECKLOG_SIM_CLUSTERS=1 DECKLOG_SIM_SEED={seed}");
        coverage.add(&simulation.coverage);
    }
    coverage
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let seed = setting("DECKLOG_SIM_SEED").unwrap_or_else(rand::random);
    println!("DECKLOG_SIM_SEED={seed}");
    for seed in seed..seed.saturating_add(5) {
        assert_eq!(
            Simulation::new(seed, cluster_size(seed)).run(),
            Simulation::new(seed, cluster_size(seed)).run(),
            "two runs of seed {seed} differ"
        );
    }
}
