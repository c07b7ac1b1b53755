//! Tests a client that cancels a Lock call while the write of its lock key is still uncommitted.

use decklog::internal::wire::etcdserverpb::LeaseGrantRequest;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;

use crate::cluster::members::{Cluster, Options, channel};
use crate::support::http_client;
use crate::support::scrape::Scrape;
use crate::support::until::until;

/// Starts two members and grants the leases 1 and 2. Returns the cluster and its leader. The long election timeout
/// keeps the leader from stepping down while its follower is paused.
async fn start() -> (Cluster, usize) {
    let cluster = Cluster::start_with(2, Options::with_flags(&["--election-timeout=10000"])).await;
    let leader = cluster.leader().await;
    let mut leases = LeaseClient::new(channel(&cluster.urls()[leader]));
    for id in [1, 2] {
        leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.expect("the lease is granted");
    }
    (cluster, leader)
}

/// Calls Lock with lease 1, and cancels the call before its write can be committed.
async fn cancel_during_write(cluster: &Cluster, leader: usize) {
    let (_, port) = cluster.urls()[leader].rsplit_once(':').expect("the URL has a port");
    let scrape = || Scrape::parse(&http_client::get(port.parse().expect("a number"), "/metrics").body);
    let pending = || scrape().value("etcd_server_proposals_pending", &[]);
    until("the member has published itself", async || pending() == 0.0).await;

    cluster.signal(1 - leader, "STOP");
    let mut client = LockClient::new(channel(&cluster.urls()[leader]));
    tokio::select! {
        response = client.lock(LockRequest { name: "l".into(), lease: 1 }) => panic!("no majority, but {response:?}"),
        () = until("the key is proposed", async || pending() > 0.0) => {}
    }
    let labels = [
        ("grpc_code", "Unknown"),
        ("grpc_method", "Lock"),
        ("grpc_service", "v3lockpb.Lock"),
        ("grpc_type", "unary"),
    ];
    until("the call is cancelled", async || scrape().find("grpc_server_handled_total", &labels) == Some(1.0))
        .await;
    cluster.signal(1 - leader, "CONT");
}

#[tokio::test]
async fn a_lock_cancelled_during_its_write_stays_free() {
    let (cluster, leader) = start().await;
    let before = cluster.put_at(leader, "k", "v").await;
    cancel_during_write(&cluster, leader).await;
    until("the key is written and deleted", async || {
        cluster.status(leader).await.header.is_some_and(|header| header.revision == before + 2)
    })
    .await;
    assert_eq!(cluster.count_at(leader, "l/1").await, 0);
}

/// Two Lock calls use the same lease, and therefore the same queue key. If the second, cancelled call rewrote that key,
/// the first call could no longer delete it, and the key would block the queue.
#[tokio::test]
async fn a_cancelled_second_call_does_not_orphan_the_queue_key() {
    let (cluster, leader) = start().await;
    let mut client = LockClient::new(channel(&cluster.urls()[leader]));
    client.lock(LockRequest { name: "l".into(), lease: 2 }).await.expect("the lock is free");
    let waiter = tokio::spawn(async move { client.lock(LockRequest { name: "l".into(), lease: 1 }).await });
    until("the waiter has a place", async || cluster.count_at(leader, "l/1").await == 1).await;
    cancel_during_write(&cluster, leader).await;
    cluster.put_at(leader, "after the late call", "v").await;
    waiter.abort();
    until("the place is given up", async || cluster.count_at(leader, "l/1").await == 0).await;
}
