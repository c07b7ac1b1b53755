//! Tests the lock and election services. Clients acquire a lock in the order in which they queued, even if others leave
//! the queue. etcd's Go client does not use these services, but writes its own keys into the same queues.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use decklog::internal::wire::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use decklog::internal::wire::v3lockpb::{LockRequest, UnlockRequest};
use tokio::sync::mpsc;
use tonic::{Code, Request};

use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{until, wait_for_within};

async fn grant_lease(server: &Server, id: i64) -> i64 {
    let grant = LeaseGrantRequest { ttl: 600, id };
    LeaseClient::new(server.channel.clone()).lease_grant(grant).await.expect("granted").into_inner().id
}

async fn revoke_lease(server: &Server, id: i64) {
    let revoke = LeaseRevokeRequest { id };
    LeaseClient::new(server.channel.clone()).lease_revoke(revoke).await.expect("the lease is revoked");
}

/// Returns the number of keys under a lock or election name: one for the holder, and one for each waiting client.
async fn queue_length(server: &Server, name: &str) -> i64 {
    use decklog::internal::wire::etcdserverpb::RangeRequest;
    use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
    let (key, range_end) = (format!("{name}/").into(), format!("{name}0").into());
    let range = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    KvClient::new(server.channel.clone()).range(range).await.expect("the server answers").into_inner().count
}

async fn check_lock_order(binary: &std::path::Path) {
    let server = Server::start(binary, &[]).await;
    let lock = |id: i64| LockRequest { name: "lock".into(), lease: id };
    let mut client = LockClient::new(server.channel.clone());
    for id in 1..=5 {
        grant_lease(&server, id).await;
    }
    let held = client.lock(lock(1)).await.expect("the lock is free").into_inner().key;
    assert_eq!(held, "lock/1");
    // The holder gets the lock again.
    assert_eq!(client.lock(lock(1)).await.expect("the client holds the lock").into_inner().key, held);
    let (sender, mut results) = mpsc::channel(4);
    for id in 2..=5 {
        let (mut client, sender) = (client.clone(), sender.clone());
        tokio::spawn(async move {
            let mut request = Request::new(lock(id));
            if id == 3 {
                // This client gives up.
                request.set_timeout(Duration::from_millis(300));
            }
            let result = client.lock(request).await.map(|result| result.into_inner().key);
            sender.send((id, result)).await.expect("the test waits for results");
        });
        until("the client is queued", async || queue_length(&server, "lock").await == id).await;
    }
    let (id, result) = results.recv().await.expect("the client that gives up");
    assert!(id == 3 && result.is_err(), "{id}: {result:?}");
    until("the key of the client is deleted", async || queue_length(&server, "lock").await == 4).await;
    client.unlock(UnlockRequest { key: held }).await.expect("the lock is released");
    let (id, key) = results.recv().await.expect("the next holder");
    assert_eq!((id, key.expect("its turn")), (2, "lock/2".into()));
    // Revoke the leases of a waiting client and of the holder.
    revoke_lease(&server, 4).await;
    revoke_lease(&server, 2).await;
    let mut ended = [results.recv().await.expect("a result"), results.recv().await.expect("a result")];
    ended.sort_by_key(|(id, _)| *id);
    assert!(ended[0].1.is_err(), "{ended:?}");
    assert_eq!(ended[1].1.as_ref().expect("its turn"), "lock/5");
    // Without a lease in the request, the server grants one.
    let free = client.lock(LockRequest { name: "other".into(), lease: 0 }).await.expect("the lock is free");
    assert!(free.into_inner().key.starts_with(b"other/"));
    let unknown = client.lock(lock(77)).await.expect_err("there is no such lease");
    assert_eq!(unknown.message(), "etcdserver: requested lease not found");
}

#[tokio::test]
async fn locks_are_granted_in_order() {
    check_lock_order(decklog_program()).await;
    if let Some(etcd) = peer_or_skip("locks_are_granted_in_order", "etcd") {
        check_lock_order(&etcd).await;
    }
}

/// As in etcd, a repeated `Lock` call that times out deletes its queue key, although an earlier call created that key.
/// Without this rule, a client that retries in a loop with a timeout could leave its key in the queue forever.
#[tokio::test]
async fn a_cancelled_repeated_lock_call_leaves_the_queue() {
    let server = Server::start(decklog_program(), &[]).await;
    let lock = |id: i64| LockRequest { name: "lock".into(), lease: id };
    let mut client = LockClient::new(server.channel.clone());
    for id in [1, 2] {
        grant_lease(&server, id).await;
    }
    let held = client.lock(lock(1)).await.expect("the lock is free").into_inner().key;
    let mut waiting_client = client.clone();
    let waiting = tokio::spawn(async move { waiting_client.lock(lock(2)).await });
    until("the client is queued", async || queue_length(&server, "lock").await == 2).await;
    until("the place is given up", async || {
        let mut repeated = Request::new(lock(2));
        repeated.set_timeout(Duration::from_millis(300));
        client.lock(repeated).await.expect_err("the call times out");
        wait_for_within(Duration::from_secs(1), async || {
            (queue_length(&server, "lock").await == 1).then_some(())
        })
        .await
        .is_some()
    })
    .await;
    client.unlock(UnlockRequest { key: held }).await.expect("the lock is released");
    waiting.await.expect("no panic").expect_err("a call without a place does not get the lock");
}

async fn check_elections(binary: &std::path::Path) {
    let server = Server::start(binary, &[]).await;
    let mut client = ElectionClient::new(server.channel.clone());
    let name = || LeaderRequest { name: "election".into() };
    let campaign =
        |lease, value: &'static str| CampaignRequest { name: "election".into(), lease, value: value.into() };
    let error = client.leader(name()).await.expect_err("there is no leader");
    assert_eq!((error.code(), error.message()), (Code::Unknown, "election: no leader"));
    let error = client.resign(ResignRequest::default()).await.expect_err("the leader is missing");
    assert_eq!((error.code(), error.message()), (Code::Unknown, "\"leader\" field must be provided"));
    for id in [1, 2] {
        grant_lease(&server, id).await;
    }
    let first = client.campaign(campaign(1, "a")).await.expect("elected").into_inner().leader.expect("a key");
    assert_eq!((&*first.key, first.lease), (&b"election/1"[..], 1));
    let mut observed = client.observe(name()).await.expect("a stream").into_inner();
    let waiting = tokio::spawn({
        let mut client = client.clone();
        async move { client.campaign(campaign(2, "c")).await }
    });
    until("the client is queued", async || queue_length(&server, "election").await == 2).await;
    let proclaim = ProclaimRequest { leader: Some(first.clone()), value: "b".into() };
    client.proclaim(proclaim.clone()).await.expect("it is the leader");
    let mut values = Vec::new();
    let mut observe = async |count: usize| {
        while values.len() < count {
            let leader = observed.message().await.expect("a stream").expect("a leader");
            let pair = leader.kv.expect("a key").decode().expect("a pair");
            values.push(String::from_utf8_lossy(&pair.value).into_owned());
        }
        values.clone()
    };
    assert_eq!(observe(2).await, ["a", "b"]);
    client.resign(ResignRequest { leader: Some(first) }).await.expect("resigned");
    let second = waiting.await.expect("no panic").expect("elected").into_inner().leader.expect("a key");
    assert_eq!(observe(3).await, ["a", "b", "c"]);
    let error = client.proclaim(proclaim).await.expect_err("it is no longer the leader");
    assert_eq!((error.code(), error.message()), (Code::Unknown, "election: not leader"));
    let leader = client.leader(name()).await.expect("there is a leader").into_inner().kv.expect("a key");
    assert_eq!(leader.decode().expect("a pair").key, second.key);
    // Without a lease in the request, the key gets a new one.
    let proclaim = ProclaimRequest { leader: Some(LeaderKey { lease: 0, ..second }), value: "d".into() };
    client.proclaim(proclaim).await.expect("it is the leader");
    let leader = client.leader(name()).await.expect("there is a leader").into_inner().kv.expect("a key");
    assert!(![0, 2].contains(&leader.decode().expect("a pair").lease));
}

#[tokio::test]
async fn elections_have_one_leader_at_a_time() {
    check_elections(decklog_program()).await;
    if let Some(etcd) = peer_or_skip("elections_have_one_leader_at_a_time", "etcd") {
        check_elections(&etcd).await;
    }
}
