//! Tests prefix quotas in a cluster: enforcement with a lagging member, usage totals on all members, and
//! `--compact-when-full` across leader changes.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use futures_util::future::join_all;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::cluster::network::Link;
use crate::prefix_quotas::{delete, du, full, put, txn, write};
use crate::support::seeds::seed;
use crate::support::until::until;

/// Starts three members, with member 0 as the leader. The long election timeout keeps a busy machine from causing
/// elections, which would fail writes.
async fn start(flags: &[&str]) -> Cluster {
    let cluster =
        Cluster::start_with(3, Options::with_flags(&[flags, &["--election-timeout=3000"]].concat())).await;
    cluster.transfer_leadership_to(0).await;
    for member in 0..3 {
        cluster.put_at(member, "ready", "").await;
    }
    cluster
}

/// Returns the number of keys with a prefix and their total encoded size, using a linearizable read.
async fn scan(url: &str, prefix: &str) -> (usize, usize) {
    let (key, range_end) = (prefix.to_owned().into(), format!("{prefix}~").into());
    let (mut kv, range) =
        (KvClient::new(channel(url)), pb::RangeRequest { key, range_end, ..Default::default() });
    let pairs = retry_until_ok(async || kv.range(range.clone()).await).await.into_inner().kvs;
    (pairs.len(), pairs.iter().map(|pair| pair.decode().expect("a pair").encoded_len()).sum())
}

#[tokio::test]
async fn a_flood_through_all_members_stops_only_its_own_prefix() {
    const WRITERS: usize = 48;
    let cluster = start(&["--prefix-quota=/r/*/=1000keys"]).await;
    cluster.network.set(0, 2, Link { delay: Duration::from_millis(200), ..Link::default() });
    let members = [0, 1, 2].map(|member| channel(&cluster.urls()[member]));
    let flood = async |writer: usize| {
        let member = &members[writer % 3];
        for number in 0..=1000 {
            let other = put(&format!("/r/other-{writer}/{number}"), 100);
            let (flooded, other) = tokio::join!(
                write(member, put(&format!("/r/flood/{writer}-{number}"), 100)),
                write(member, other)
            );
            assert_eq!(other, Ok(()));
            if flooded.is_err() {
                return assert_eq!(flooded, full("/r/flood/", "1000 keys"));
            }
        }
    };
    join_all((0..WRITERS).map(flood)).await;
    let (keys, _) = scan(&cluster.urls()[2], "/r/flood/").await;
    println!("{WRITERS} writers left {keys} keys under a limit of 1000");
    assert!((1000..1000 + WRITERS).contains(&keys), "each writer has one write in flight");

    // The lagging member gets the put before it has applied the deletion.
    assert_eq!(write(&members[0], delete("/r/flood/")).await, Ok(()));
    assert_eq!(write(&members[2], put("/r/flood/again", 1)).await, Ok(()));
}

/// `du` blocks its thread, so the proxy between the members needs a second worker thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_usage_matches_a_scan_on_every_member() {
    let mut random = StdRng::seed_from_u64(seed());
    let mut cluster =
        start(&["--prefix-quota=/*/=1GB,/*/=99999keys,/=1GB", "--strict-reconfig-check=false"]).await;
    let leader = channel(&cluster.urls()[0]);
    let mut kv = KvClient::new(leader.clone());
    for event in ["expiry", "compaction", "restart", "snapshot", "more writes"] {
        for _ in 0..20 {
            let mut prefix = || format!("/{}/{}", random.random_range(0..3), random.random_range(0..30));
            let (deleted, written) = (prefix(), prefix());
            let puts = Vec::from_iter(
                (0..60).map(|key| put(&format!("{written}-{key}"), random.random_range(0..300))),
            );
            write(&leader, delete(&deleted)).await.expect("deleted");
            write(&leader, txn(&puts, &[])).await.expect("written");
        }
        match event {
            "expiry" => {
                let lease = pb::LeaseGrantRequest { id: 1, ttl: 5 };
                LeaseClient::new(leader.clone()).lease_grant(lease).await.expect("granted");
                kv.put(pb::PutRequest { key: "/0/leased".into(), lease: 1, ..Default::default() })
                    .await
                    .expect("written");
                until("the key expires", async || cluster.count_at(0, "/0/leased").await == 0).await;
            }
            "compaction" => {
                let revision = cluster.put_at(0, "ready", "").await - random.random_range(0..20);
                kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacted");
            }
            "restart" => {
                cluster.kill(1);
                cluster.launch(1).await;
            }
            "snapshot" => {
                cluster.kill(2);
                cluster.prepare_replacement(2);
                cluster.add_flags(2, &["--rejoin", "--promote-when-ready"]);
                cluster.launch(2).await;
                cluster.wait_for_log(2, "receiving a snapshot").await;
            }
            _ => {}
        }
        for url in cluster.urls() {
            let (_, all_bytes) = scan(url, "/").await;
            let report = du(url, &["/"]);
            assert_eq!(report["total"]["live_bytes"], all_bytes);
            for quota in report["quotas"].as_array().expect("a list") {
                let (keys, bytes) = scan(url, quota["prefix"].as_str().expect("a prefix")).await;
                assert_eq!(
                    quota["used"],
                    if quota["unit"] == "keys" { keys } else { bytes },
                    "{event}: {quota}"
                );
            }
        }
    }
}

/// The revision through which a member has freed its history.
fn freed_through(cluster: &Cluster, member: usize) -> i64 {
    let log = cluster.log(member);
    let last = log.lines().rfind(|line| line.contains("finished compaction"));
    let last: Value = last.and_then(|line| line.parse().ok()).unwrap_or_default();
    last["revision"].to_string().trim_matches('"').parse().unwrap_or(0)
}

#[tokio::test]
async fn one_key_takes_twenty_times_the_quota_across_leader_changes() {
    let flags =
        ["--quota-backend-bytes=1000000", "--compact-when-full=50ms", "--backend-batch-interval=10ms"];
    let cluster = start(&flags).await;
    let mut freed = cluster.put_at(0, "key", vec![7; 50_000]).await;
    for number in 0..400 {
        let leader = number / 70 % 3;
        if number % 70 == 0 {
            cluster.transfer_leadership_to(leader).await;
        }
        assert_eq!(write(&channel(&cluster.urls()[leader]), put("key", 50_000)).await, Ok(()));
        let revision = cluster.status(leader).await.header.expect("a header").revision;
        // A fixed rate would be too fast for a busy machine. So the writer pauses at 90 % of the quota.
        until("all members have room", async || {
            freed = freed.max((0..3).map(|member| freed_through(&cluster, member)).min().unwrap_or(0));
            revision - freed < 17
        })
        .await;
    }
    cluster.wait_until_equal().await;
}
