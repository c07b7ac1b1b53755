//! Tests that an isolated leader acknowledges no write and serves no linearizable read. Its clients get etcd's errors
//! within etcd's time limits. The other members elect a new leader and continue.

mod tools;

use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};

use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::network::Link;
use crate::support::peers::peer_or_skip;
use crate::support::until::{LIMIT, wait_for};

/// As in etcd: 5 s and two election timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const NO_LEADER: &str = "etcdserver: no leader";

/// The blocked directions of the leader's links.
#[derive(Clone, Copy, Debug)]
enum Blocked {
    Both,
    Outgoing,
    Incoming,
}

fn isolate(cluster: &Cluster, leader: usize, blocked: Blocked) {
    let blocked_link = Link { is_blocked: true, ..Link::default() };
    for follower in (0..3).filter(|follower| *follower != leader) {
        if let Blocked::Both | Blocked::Outgoing = blocked {
            cluster.network.set(leader, follower, blocked_link);
        }
        if let Blocked::Both | Blocked::Incoming = blocked {
            cluster.network.set(follower, leader, blocked_link);
        }
    }
}

async fn put(cluster: &Cluster, member: usize, key: &'static str) -> Result<i64, Status> {
    let request = pb::PutRequest { key: key.into(), value: key.into(), ..pb::PutRequest::default() };
    let response = KvClient::new(channel(&cluster.urls()[member])).put(request).await?.into_inner();
    Ok(response.header.expect("the response has a header").revision)
}

async fn count(
    cluster: &Cluster,
    member: usize,
    key: &'static str,
    is_serializable: bool,
) -> Result<i64, Status> {
    let request =
        pb::RangeRequest { key: key.into(), serializable: is_serializable, ..pb::RangeRequest::default() };
    Ok(KvClient::new(channel(&cluster.urls()[member])).range(request).await?.into_inner().count)
}

/// Returns the error of a request. The time limit is twice that of etcd, because the machine may be busy.
async fn expect_error<T>(description: &str, request: impl Future<Output = Result<T, Status>>) -> String {
    let result =
        tokio::time::timeout(2 * REQUEST_TIMEOUT, request).await.expect("the request is answered in time");
    let status = result.err().unwrap_or_else(|| panic!("the isolated leader accepted {description}"));
    assert_eq!(status.code(), Code::Unavailable, "{description}: {status}");
    status.message().to_owned()
}

async fn check_isolated_leader(blocked: Blocked) {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let before = cluster.put_at(leader, "before", "before").await;
    // On a busy machine another member may have been elected meanwhile.
    cluster.transfer_leadership_to(leader).await;
    isolate(&cluster, leader, blocked);
    // Both requests arrive while the leader still believes that it leads.
    let (written, read) = tokio::join!(
        expect_error("a write", put(&cluster, leader, "lost")),
        expect_error("a linearizable read", count(&cluster, leader, "before", false)),
    );
    println!("{blocked:?}: {written}; {read}");
    for error in [&written, &read] {
        // A leader that still receives messages learns of its successor.
        let knows_successor = matches!(blocked, Blocked::Outgoing) && error == "etcdserver: leader changed";
        assert!(
            knows_successor || error.starts_with("etcdserver: request timed out"),
            "{blocked:?}: unexpected error {error}"
        );
    }
    // The majority continues, and the isolated member still serves serializable reads.
    let new_leader = cluster.leader_among(&[follower, other]).await;
    assert_ne!(new_leader, leader);
    let after = cluster.put_at(follower, "after", "after").await;
    assert!(after > before);
    assert_eq!(cluster.count_at(other, "after").await, 1);
    // A member that still receives the new leader's messages learns that it lags, and rejects its clients.
    if !matches!(blocked, Blocked::Outgoing) {
        assert_eq!(count(&cluster, leader, "before", true).await.expect("the read succeeds"), 1);
        assert_eq!(count(&cluster, leader, "after", true).await.expect("the read succeeds"), 0);
    }
    cluster.network.heal();
    assert_eq!(cluster.count_at(leader, "after").await, 1);
    // If only incoming messages were blocked, the others may have committed the write. All members must agree on it.
    let mut counts = Vec::new();
    for member in 0..3 {
        counts.push(cluster.count_at(member, "lost").await);
    }
    let expected = if matches!(blocked, Blocked::Incoming) { counts[0] } else { 0 };
    assert_eq!(counts, [expected; 3], "{blocked:?}: the members disagree on the lost write");
}

#[tokio::test]
async fn an_isolated_leader_refuses_linearizable_requests() {
    tokio::join!(
        check_isolated_leader(Blocked::Both),
        check_isolated_leader(Blocked::Outgoing),
        check_isolated_leader(Blocked::Incoming),
    );
}

/// Without a leader, requests with `hasleader` fail at once. Streams with `hasleader` are closed after a few election
/// timeouts, and other streams stay open. etcd behaves in the same way.
#[tokio::test]
async fn requests_that_require_a_leader_fail_without_one() {
    let etcd = peer_or_skip("requests_that_require_a_leader_fail_without_one", "etcd");
    for binary in etcd.into_iter().chain([Options::default().binary]) {
        check_without_leader(Cluster::start_with(3, Options { binary, ..Options::default() }).await).await;
    }
}

async fn check_without_leader(cluster: Cluster) {
    let leader = cluster.leader().await;
    let mut leader_watch = watch(&cluster, leader, true).await.expect("the cluster has a leader");
    let mut plain_watch = watch(&cluster, leader, false).await.expect("the watch opens");
    isolate(&cluster, leader, Blocked::Both);
    let started = Instant::now();
    let error = tokio::time::timeout(LIMIT, leader_watch.message()).await.expect("the watch ends");
    let error = error.expect_err("the watch ends with an error");
    assert_eq!((error.code(), error.message()), (Code::Unavailable, NO_LEADER));
    // The leader steps down after an election timeout. The stream ends after three checks without a leader.
    assert!(
        started.elapsed() > 2 * ELECTION_TIMEOUT,
        "the watch ended too early, after {:?}",
        started.elapsed()
    );
    let url = &cluster.urls()[leader];
    let put = requiring_leader(pb::PutRequest { key: "k".into(), ..pb::PutRequest::default() });
    let read = requiring_leader(pb::RangeRequest {
        key: "k".into(),
        serializable: true,
        ..pb::RangeRequest::default()
    });
    let grant = requiring_leader(pb::LeaseGrantRequest { ttl: 60, id: 0 });
    let started = Instant::now();
    let refused = [
        KvClient::new(channel(url)).put(put).await.map(drop),
        KvClient::new(channel(url)).range(read).await.map(drop),
        LeaseClient::new(channel(url)).lease_grant(grant).await.map(drop),
        watch(&cluster, leader, true).await.map(drop),
    ];
    assert!(started.elapsed() < REQUEST_TIMEOUT, "the refusals took too long");
    for status in refused.map(|result| result.expect_err("the request is refused without a leader")) {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, NO_LEADER));
    }
    // The watch without `hasleader` is still open, and delivers events.
    cluster.network.heal();
    cluster.put_at((leader + 1) % 3, "k", "v").await;
    let response = tokio::time::timeout(LIMIT, plain_watch.message())
        .await
        .expect("an event arrives")
        .expect("the watch has no error");
    assert_eq!(response.expect("the watch is open").events.len(), 1);
}

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("the value is ASCII"));
    request
}

/// Opens a watch of the key "k".
async fn watch(
    cluster: &Cluster,
    member: usize,
    requires_leader: bool,
) -> Result<tonic::Streaming<pb::WatchResponse>, Status> {
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let create = pb::WatchCreateRequest { key: "k".into(), ..pb::WatchCreateRequest::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.send(request).await.expect("the channel has room");
    // The request stream stays open without further requests.
    tokio::spawn(async move { requests.closed().await });
    let outgoing = ReceiverStream::new(receiver);
    let request = if requires_leader { requiring_leader(outgoing) } else { Request::new(outgoing) };
    let mut responses = WatchClient::new(channel(&cluster.urls()[member])).watch(request).await?.into_inner();
    assert!(responses.message().await?.is_some_and(|response| response.created));
    Ok(responses)
}

impl Cluster {
    /// Waits until `members[0]` reports one of `members` as the leader, and returns that leader.
    async fn leader_among(&self, members: &[usize]) -> usize {
        let leader = wait_for(async || {
            let leader = self.leader_known_to(members[0]).await;
            members.contains(&leader).then_some(leader)
        });
        leader.await.expect("another leader is elected")
    }
}
