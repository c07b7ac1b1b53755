//! Sends the workload that precedes a comparison of metrics: some requests of every kind that a single member serves.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DefragmentRequest, DeleteRangeRequest, HashKvRequest,
    HashRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::support::scrape::{MeasuredServer, Scrape};

pub const LONG_LEASE: i64 = 7;
const SHORT_LEASE: i64 = 8;
/// The events that the watch delivers: five puts, two deletions, and the put and deletion of a leased key.
pub const EVENTS: usize = 9;
pub const DEADLINE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A watch that stays open until it is dropped.
pub struct OpenWatch {
    _requests: mpsc::Sender<WatchRequest>,
    _responses: Streaming<WatchResponse>,
}

/// Sends all requests, in an order that gives every counter a fixed value.
pub async fn send_all_requests(measured: &MeasuredServer) -> OpenWatch {
    let channel = &measured.server.channel;
    keys(channel).await;
    transactions(channel).await;
    leases(measured).await;
    let watch = watch(channel).await;
    maintenance(channel).await;
    for path in ["/health", "/livez", "/readyz"] {
        assert!(measured.get(path).await.contains("200 OK"), "{path}");
    }
    watch
}

/// Four puts, two ranges, a deletion of two keys and one that matches none.
async fn keys(channel: &Channel) {
    let mut kv = KvClient::new(channel.clone());
    for (key, value) in [("k1", "v"), ("k2", "v"), ("k3", "v"), ("k1", "other")] {
        kv.put(put(key, value)).await.expect("the put succeeds");
    }
    kv.range(range("k1")).await.expect("the range succeeds");
    let all = RangeRequest { serializable: true, range_end: "l".into(), ..range("k") };
    kv.range(all).await.expect("the range succeeds");
    for (key, range_end) in [("k2", "k9"), ("x", "y")] {
        let request = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        kv.delete_range(request).await.expect("the deletion succeeds");
    }
}

/// One transaction writes, and the other only reads.
async fn transactions(channel: &Channel) {
    let mut kv = KvClient::new(channel.clone());
    let writes = vec![Operation::RequestPut(put("k5", "five")), Operation::RequestRange(range("k1"))];
    for operations in [writes, vec![Operation::RequestRange(range("k1"))]] {
        let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
        let response =
            kv.txn(TxnRequest { compare: vec![value_is_other("k1")], success, failure: Vec::new() }).await;
        assert!(response.expect("the transaction succeeds").into_inner().succeeded);
    }
}

/// One lease is renewed, then revoked with its key. The other one expires.
async fn leases(measured: &MeasuredServer) {
    let channel = &measured.server.channel;
    let mut lease = LeaseClient::new(channel.clone());
    for (id, ttl) in [(LONG_LEASE, 100), (SHORT_LEASE, 2)] {
        lease.lease_grant(LeaseGrantRequest { id, ttl }).await.expect("the lease is granted");
    }
    let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: LONG_LEASE });
    let mut responses = lease.lease_keep_alive(renewal).await.expect("the stream opens").into_inner();
    let renewed = responses.message().await.expect("no error").expect("the stream is open");
    assert_eq!(renewed.ttl, 100);
    let request = LeaseTimeToLiveRequest { id: LONG_LEASE, keys: true };
    lease.lease_time_to_live(request).await.expect("the lease exists");
    let with_lease = PutRequest { lease: LONG_LEASE, ..put("kl", "leased") };
    KvClient::new(channel.clone()).put(with_lease).await.expect("the put succeeds");
    lease.lease_revoke(LeaseRevokeRequest { id: LONG_LEASE }).await.expect("the lease exists");
    let expired = async {
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        while Scrape::of(measured).await.value("etcd_debugging_server_lease_expired_total", &[]) < 1.0 {
            poll.tick().await;
        }
    };
    tokio::time::timeout(DEADLINE, expired).await.expect("the short lease expires");
}

/// Watches all keys from the first revision on.
async fn watch(channel: &Channel) -> OpenWatch {
    let (requests, receiver) = mpsc::channel(1);
    let all_keys = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 2,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all_keys)) };
    requests.send(create).await.expect("the stream is open");
    let responses = WatchClient::new(channel.clone()).watch(ReceiverStream::new(receiver)).await;
    let mut responses = responses.expect("the stream opens").into_inner();
    let mut events = 0;
    while events < EVENTS {
        events += responses.message().await.expect("no error").expect("the stream is open").events.len();
    }
    assert_eq!(events, EVENTS);
    OpenWatch { _requests: requests, _responses: responses }
}

async fn maintenance(channel: &Channel) {
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let compaction = CompactionRequest { revision: 5, physical: true };
    KvClient::new(channel.clone()).compact(compaction).await.expect("the compaction succeeds");
    maintenance.hash(HashRequest {}).await.expect("the hash is computed");
    maintenance.hash_kv(HashKvRequest { revision: 0 }).await.expect("the hash is computed");
    maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds");
    maintenance.alarm(AlarmRequest::default()).await.expect("the alarms are listed");
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() }
}

fn range(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }
}

fn value_is_other(key: &str) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::Value("other".into())),
        ..Compare::default()
    }
}
