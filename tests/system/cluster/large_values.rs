//! Tests large values, in Decklog and in etcd. `--max-request-bytes` limits only the requests of a member's own
//! clients. Its peers persist, send and read a larger value regardless of their own limits.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;

use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::membership::{add_despite_elections, retry_while_unhealthy};
use crate::cluster::network::Link;
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

const LARGE_BYTES: usize = 20_000_000;
const RAISED_LIMIT: &str = "--max-request-bytes=33554432";
/// A value that the default limit allows. On the slow network it takes longer than an election timeout.
const ALLOWED_BYTES: usize = 1_500_000;
const SLOW_BYTES_PER_SECOND: u64 = 500_000;

async fn put(cluster: &Cluster, member: usize, key: &'static str, bytes: usize) {
    let request = pb::PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..Default::default() };
    until("the value is written", async || {
        let written = KvClient::new(channel(&cluster.urls()[member])).put(request.clone()).await;
        written.inspect_err(|status| println!("a write at member {member} failed: {status}")).is_ok()
    })
    .await;
}

/// Regression test: members kept rejecting a peer message that exceeded their own request limit, and no client could
/// write.
#[tokio::test]
async fn members_accept_large_values_from_each_other() {
    let etcd = peer_or_skip("members_accept_large_values_from_each_other", "etcd");
    for binary in etcd.into_iter().chain([Options::default().binary]) {
        let options = Options { binary, ..Options::default() };
        let raise_limit = |member, launch: &mut crate::support::server::Launch| {
            if member == 0 {
                launch.more_flags.push(RAISED_LIMIT.to_owned());
            }
        };
        let mut cluster = Cluster::start_customized(3, options, raise_limit).await;
        cluster.transfer_leadership_to(0).await;
        put(&cluster, 0, "by the leader", LARGE_BYTES).await;
        cluster.transfer_leadership_to(1).await;
        put(&cluster, 0, "by a follower", LARGE_BYTES).await;
        cluster.wait_until_equal().await;
        // After a crash, the members read the large values from their WALs.
        for member in 0..3 {
            cluster.kill(member);
            cluster.launch(member).await;
        }
        // A new member receives the large values in a snapshot.
        let (member, url) = cluster.prepare_member().await;
        retry_while_unhealthy(async || add_despite_elections(&cluster, 1, &url, false).await).await;
        cluster.launch(member).await;
        cluster.wait_until_equal().await;
    }
}

/// Regression test: heartbeats were queued behind a large value. The followers elected a new leader, and the value was
/// lost.
#[tokio::test]
async fn a_large_value_does_not_cause_an_election() {
    let etcd = peer_or_skip("a_large_value_does_not_cause_an_election", "etcd");
    for binary in etcd.into_iter().chain([Options::default().binary]) {
        let cluster = Cluster::start_with(3, Options { binary, ..Options::default() }).await;
        for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            cluster.network.set(
                from,
                to,
                Link { bytes_per_second: SLOW_BYTES_PER_SECOND, ..Link::default() },
            );
        }
        // On a busy machine a leader may be replaced for other reasons.
        until("the leader keeps its term during a large write", async || {
            let leader = cluster.leader().await;
            let term = cluster.term(leader).await;
            put(&cluster, leader, "key", ALLOWED_BYTES).await;
            cluster.term(leader).await == term
        })
        .await;
    }
}
