//! Tests LeaseKeepAlive streams with high latency between the members, and across leader changes.

use std::cell::Cell;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::cluster::members::{Cluster, channel, retry_until_ok};
use crate::cluster::network::Link;
use crate::support::until::{LIMIT, until};

const MANY: usize = 3000;

pub struct Renewals {
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
}

impl Renewals {
    pub async fn open(cluster: &Cluster, member: usize) -> Self {
        let (requests, receiver) = mpsc::channel(MANY);
        let mut client = LeaseClient::new(channel(&cluster.urls()[member]));
        let responses = client.lease_keep_alive(ReceiverStream::new(receiver)).await;
        Self { requests, responses: responses.expect("the stream opens").into_inner() }
    }

    /// Sends all renewals at once, as Go's client does. Returns the TTLs.
    pub async fn renew(&mut self, ids: &[i64]) -> Vec<i64> {
        for &id in ids {
            self.requests.try_send(pb::LeaseKeepAliveRequest { id }).expect("the stream is open");
        }
        let mut ttls = Vec::new();
        for id in ids {
            let response = self.responses.message().await.expect("the renewal succeeds");
            let response = response.expect("the stream is open");
            assert_eq!(response.id, *id, "the responses are out of order");
            ttls.push(response.ttl);
        }
        ttls
    }
}

pub async fn grant(cluster: &Cluster, member: usize, ttl: i64) -> i64 {
    let mut client = LeaseClient::new(channel(&cluster.urls()[member]));
    let request = pb::LeaseGrantRequest { id: 0, ttl };
    retry_until_ok(async || client.lease_grant(request).await).await.into_inner().id
}

pub fn delay_all_links(cluster: &Cluster, delay: Duration) {
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        cluster.network.set(from, to, Link { delay, ..Link::default() });
    }
}

/// Renewals on one stream must be batched, because a separate round trip between members for each would take minutes.
#[tokio::test]
async fn renewals_on_one_stream_share_their_round_trips() {
    let cluster = Cluster::start(3).await;
    let (long, short) = (grant(&cluster, 0, 600).await, grant(&cluster, 1, 500).await);
    delay_all_links(&cluster, Duration::from_millis(25));
    for member in 0..3 {
        let mut stream = Renewals::open(&cluster, member).await;
        let ids = [long, 7, short].repeat(MANY / 3);
        let ttls = tokio::time::timeout(LIMIT, stream.renew(&ids)).await.expect("all renewals are answered");
        assert_eq!(ttls, [600, 0, 500].repeat(MANY / 3));
    }
}

#[tokio::test]
async fn a_lease_outlasts_a_frozen_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut stream = Renewals::open(&cluster, (leader + 1) % 3).await;
    let id = grant(&cluster, leader, 2).await;
    assert_eq!(stream.renew(&[id]).await, [2]);
    cluster.signal(leader, "STOP");
    assert_eq!(stream.renew(&[id]).await, [2]);
}

#[tokio::test]
async fn streams_at_followers_survive_a_leader_shutdown() {
    let mut cluster = Cluster::start(3).await;
    let id = grant(&cluster, 0, 600).await;
    delay_all_links(&cluster, Duration::from_millis(5));
    let leader = cluster.leader().await;
    let streams = (0..10).map(|number| Renewals::open(&cluster, (leader + 1 + number % 2) % 3));
    let mut streams = join_all(streams).await;
    let (renewed, has_stopped) = (Cell::new(0), Cell::new(false));
    let renew = join_all(streams.iter_mut().map(async |stream| {
        while !has_stopped.get() {
            assert_eq!(stream.renew(&[id]).await, [600]);
            renewed.set(renewed.get() + 1);
        }
    }));
    let stop = async {
        until("the streams renew", async || renewed.get() > 20).await;
        cluster.stop(leader).await;
        has_stopped.set(true);
    };
    tokio::join!(renew, stop);
}
