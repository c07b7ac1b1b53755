//! Random bit flips in the store of a single member with leases and users.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::files::{self, Damage};
use super::test_cluster::{PREPARED_ROUNDS, TestCluster};
use super::{block_on, contents, rescue, run_all};
use crate::support::seeds::{cases, seed};

const FLIPS: u64 = 8;
/// The fraction of refused startups, as one in this many, after which the directory is also rescued and restored.
const RESCUE_EVERY: u64 = 8;
/// The files, and their shares of the flips.
const TARGETS: [(&str, u32); 6] = [
    ("member/store/db-*/db", 65),
    ("member/store/db-*/snap.*", 5),
    ("member/store/db-*/conf", 2),
    ("member/store/blocks-0/1", 20),
    ("member/store/blocks-0/outlines-1", 6),
    ("member/store/CURRENT", 2),
];

#[test]
fn no_flipped_bit_changes_keys_leases_or_users() {
    let seed = seed();
    let prepared = block_on(aged_member());
    let seeds = seed..seed + cases(FLIPS);
    run_all(seeds.map(|seed| (format!("flip {seed}"), seed)).collect(), |seed| {
        block_on(flip(prepared.copy(), seed))
    });
}

/// A stopped member with authentication. It has revoked leases and deleted users, which a lost row would bring back.
pub async fn aged_member() -> TestCluster {
    let mut cluster = TestCluster::prepared(1).await;
    cluster.start_all().await;
    for earlier in 1..PREPARED_ROUNDS {
        cluster.write(0, contents::round(PREPARED_ROUNDS + earlier, Some(earlier))).await;
    }
    cluster.enable_authentication().await;
    cluster.stop_all().await;
    cluster.copy()
}

async fn flip(mut cluster: TestCluster, seed: u64) -> &'static str {
    let mut random = StdRng::seed_from_u64(seed);
    let (pattern, _) = TARGETS.choose_weighted(&mut random, |(_, share)| *share).expect("there are targets");
    let path = files::matching(&cluster.data(0), &[*pattern]).pop().expect("the store has such a file");
    assert!(Damage::FlippedBit.apply(&path, &mut random));
    if rescue::serves_or_suggests_rescue(&mut cluster).await {
        return "right";
    }
    if !seed.is_multiple_of(RESCUE_EVERY) {
        return "stops with cause and remedy";
    }
    match rescue::checked_rescue(&cluster, &rescue::ACCEPT_ALL).await.0["whole"].as_bool() {
        Some(true) => "stops; the rescue is whole",
        _ => "stops; the rescue names its losses",
    }
}
