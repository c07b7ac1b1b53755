//! Checks the memory of idle members with many long-TTL leases. Every five minutes, and at a clean shutdown, the leader
//! checkpoints the remaining TTL of each lease, so all members rewrite the whole lease table.

use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use tokio::task::JoinSet;

use crate::level::MIB;
use crate::members::Members;
use crate::retry;

const LEASES: u64 = 100_000;
const CLIENTS: u64 = 100;
const TTL: i64 = 24 * 3600;
const ROUNDS: u64 = 6;
const ROUND_SECONDS: u64 = 301;
/// The leader checkpoints this many leases in one raft entry.
const LEASES_PER_ENTRY: u64 = 1000;
/// The allowed peak memory. The members' limit is 256 MiB, and some of it must remain free for clients.
const MAX_BYTES: u64 = 192 * MIB;

#[tokio::test]
async fn long_leases_fit_into_little_memory() {
    let mut members = Members::start(3, &["--election-timeout=3000"]).await;
    let (leases, mut clients) = (LeaseClient::new(members.connect(0)), JoinSet::new());
    for leases in std::iter::repeat_n(leases, CLIENTS as usize) {
        clients.spawn(async move {
            let (grant, mut id) = (LeaseGrantRequest { ttl: TTL, id: 0 }, 0);
            for _ in 0..LEASES / CLIENTS {
                id = retry(|| async { leases.clone().lease_grant(grant).await }).await.into_inner().id;
            }
            id
        });
    }
    let id = clients.join_all().await[0];
    // The leader starts the deadlines of new leases at its next check, or when a client asks for a remaining TTL. A
    // lease whose deadline starts after the clock has advanced needs no checkpoint, so the first round would be short.
    members.write("granted").await;
    seconds_left(&members, id).await;
    for _ in 0..ROUNDS {
        run_checkpoint_round(&members, leader(&members).await).await;
    }
    // Pause a follower, so that it receives several checkpoint rounds at once when it catches up.
    let checkpointing = leader(&members).await;
    let paused = (checkpointing + 1) % members.all().len();
    members.signal(paused, "STOP");
    for _ in 0..3 {
        run_checkpoint_round(&members, checkpointing).await;
    }
    members.signal(paused, "CONT");
    members.write("caught up").await;
    check_memory(&members, "after the rounds");

    // Only the checkpoint at shutdown persists these 200 seconds, because no periodic checkpoint is due.
    members.clock.advance(200);
    let before = seconds_left(&members, id).await;
    let first = leader(&members).await;
    let order: Vec<_> = members.all().cycle().skip(first).take(3).collect();
    order.iter().for_each(|member| members.stop(*member));
    order.iter().for_each(|member| members.start_again(*member));
    members.write("started again").await;
    check_memory(&members, "after a start");
    let after = seconds_left(&members, id).await;
    assert!((after - before).abs() < 100, "{before} s were left before the stop, and {after} s after it");
}

async fn seconds_left(members: &Members, id: i64) -> i64 {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    retry(|| async { LeaseClient::new(members.connect(0)).lease_time_to_live(request).await })
        .await
        .into_inner()
        .ttl
}

async fn leader(members: &Members) -> usize {
    retry(|| async {
        for member in members.all() {
            let status = members.status(member).await;
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(member);
            }
        }
        Err("no member leads")
    })
    .await
}

/// Advances the clock to the next lease checkpoint, and waits until `member` has applied its entries.
async fn run_checkpoint_round(members: &Members, member: usize) {
    let before = members.status(member).await.raft_applied_index;
    members.clock.advance(ROUND_SECONDS);
    retry(|| async {
        let entries = members.status(member).await.raft_applied_index - before;
        if entries >= LEASES / LEASES_PER_ENTRY {
            Ok(())
        } else {
            Err(format!("a round has only {entries} entries"))
        }
    })
    .await;
}

fn check_memory(members: &Members, when: &str) {
    let levels: Vec<_> = members.all().map(|member| members.level(member)).collect();
    levels.iter().for_each(|level| println!("{LEASES} long leases, {when}: {level}"));
    assert!(levels.iter().all(|level| level.peak_memory <= MAX_BYTES), "{when}: {levels:#?}");
}
