//! Clients with ordinary requests, which a flood must not affect. They panic if any request fails.

use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use futures_util::stream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::interval;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::floods::create_request;
use crate::support::http_client;

const TTL: i64 = 5;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

async fn grant(channel: &Channel, ttl: i64) -> i64 {
    let granted = LeaseClient::new(channel.clone()).lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await;
    granted.expect("the lease is granted").get_ref().id
}

async fn renew(channel: Channel, id: i64) {
    let (sender, requests) = mpsc::channel(1);
    let responses = LeaseClient::new(channel).lease_keep_alive(ReceiverStream::new(requests)).await;
    let (mut responses, mut ticks) =
        (responses.expect("the renewals begin").into_inner(), interval(RENEWAL_INTERVAL));
    loop {
        ticks.tick().await;
        sender.send(pb::LeaseKeepAliveRequest { id }).await.expect("the stream is open");
        let renewed = responses.message().await.expect("the renewal succeeds");
        assert_eq!(renewed.map(|renewed| renewed.ttl), Some(TTL), "the lease has ended");
    }
}

/// Puts, gets and watches a key, and renews its lease.
pub struct QuietClient {
    kv: KvClient<Channel>,
    key: &'static str,
    lease: i64,
    /// The task that renews the lease. Dropping it stops the renewals.
    renewals: JoinSet<()>,
    events: Streaming<pb::WatchResponse>,
    /// The longest time that `work` took.
    pub slowest: Duration,
}

impl QuietClient {
    pub async fn start(channel: Channel, key: &'static str) -> Self {
        let kv = KvClient::new(channel.clone());
        // Detaches the key from the lease of an earlier client, which will expire.
        kv.clone()
            .delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
            .await
            .expect("deleted");
        let create = create_request(pb::WatchCreateRequest { key: key.into(), ..Default::default() });
        let events = WatchClient::new(channel.clone()).watch(stream::iter([create])).await;
        let mut events = events.expect("the watch begins").into_inner();
        assert!(events.message().await.expect("an answer").is_some_and(|response| response.created));
        let (lease, mut renewals) = (grant(&channel, TTL).await, JoinSet::new());
        renewals.spawn(renew(channel, lease));
        Self { kv, key, lease, renewals, events, slowest: Duration::ZERO }
    }

    pub async fn work(&mut self) {
        let started = Instant::now();
        assert!(self.renewals.try_join_next().is_none(), "a renewal has failed");
        let put = pb::PutRequest { key: self.key.into(), lease: self.lease, ..Default::default() };
        let revision =
            self.kv.put(put).await.expect("the put succeeds").get_ref().header.expect("a header").revision;
        let got = self.kv.range(pb::RangeRequest { key: self.key.into(), ..Default::default() }).await;
        assert_eq!(got.expect("the get succeeds").get_ref().count, 1);
        let response = self.events.message().await.expect("the watch lasts").expect("an event");
        let pair =
            response.events[0].decode().expect("an event").kv.expect("a pair").decode().expect("a pair");
        assert_eq!(pair.mod_revision, revision);
        self.slowest = self.slowest.max(started.elapsed());
    }
}

/// An administrative client that probes the member's health and reads its alarms. It also waits for an unrenewed lease
/// to expire, and compacts once.
pub struct Operator {
    channel: Channel,
    port: u16,
    compaction: Option<i64>,
    abandoned_lease: i64,
}

impl Operator {
    pub async fn start(channel: Channel, port: u16, compaction: i64) -> Self {
        Self { abandoned_lease: grant(&channel, 2).await, channel, port, compaction: Some(compaction) }
    }

    /// Sends one round of requests. Returns whether the abandoned lease has expired.
    pub async fn work(&mut self) -> bool {
        for path in ["/livez", "/readyz"] {
            let port = self.port;
            let response =
                tokio::task::spawn_blocking(move || http_client::get(port, path)).await.expect("an answer");
            assert_eq!(response.status, 200, "{path}: {}", response.body);
        }
        MaintenanceClient::new(self.channel.clone())
            .alarm(pb::AlarmRequest::default())
            .await
            .expect("the alarms");
        let mut leases = LeaseClient::new(self.channel.clone());
        let left = leases
            .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: self.abandoned_lease, keys: false })
            .await;
        let left = left.expect("the time of a lease").get_ref().ttl;
        if let Some(revision) = self.compaction.take_if(|_| left < 1) {
            let compaction = pb::CompactionRequest { revision, physical: false };
            KvClient::new(self.channel.clone()).compact(compaction).await.expect("the compaction succeeds");
        }
        left == -1
    }
}
