//! Tests the memory limits for calls other than Watch that wait for events: locks, elections, and v2 API waits.

use std::io::Write;

use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use decklog::internal::wire::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest};
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use futures_util::future::select_all;

use super::super::members::{Cluster, Options, channel};
use super::{client_port, scrape, stalled, wait_for_empty_pools};
use crate::calls::raw_client::plain;
use crate::support::http_client;
use crate::support::until::{LIMIT, until};

const VALUE_BYTES: usize = 200_000;

/// Starts one member whose memory pool for calls has 16 MiB, and whose pool for events has 2 MiB.
async fn start() -> Cluster {
    Cluster::start_with(1, Options::with_flags(&["--memory-limit=64Mi", "--enable-v2"])).await
}

fn has_closed_an_event_reader(cluster: &Cluster) -> bool {
    scrape(cluster, 0).value("decklog_memory_closed_connections_total", &[("pool", "events")]) > 0.0
}

/// One connection may hold 12 MiB of the memory pool for calls. That suffices for 3,000 short calls, but for fewer than
/// 1,000 streams.
#[tokio::test]
async fn waiting_locks_and_campaigns_count_as_streams() {
    let cluster = start().await;
    let channel = channel(&cluster.urls()[0]);
    let wait = async |number: usize| {
        let name = format!("queue {}", number % 50).into();
        if number.is_multiple_of(2) {
            LockClient::new(channel.clone()).lock(LockRequest { name, lease: 0 }).await.map(drop)
        } else {
            let request = CampaignRequest { name, ..CampaignRequest::default() };
            ElectionClient::new(channel.clone()).campaign(request).await.map(drop)
        }
    };
    for holder in 0..50 {
        wait(holder).await.expect("the queue is empty");
    }
    // The leases of the holders last for a minute.
    let waiters = select_all((0..1000).map(wait).map(Box::pin));
    let (first, ..) = tokio::time::timeout(LIMIT / 2, waiters).await.expect("a call is refused");
    let refusal = first.expect_err("each queue has a holder");
    assert!(refusal.message().contains("fill their part of the memory"), "{refusal}");
}

#[tokio::test]
async fn v2_waits_that_read_nothing_are_closed() {
    let cluster = start().await;
    let port = client_port(&cluster, 0);
    let body = format!("value={}", "v".repeat(VALUE_BYTES));
    let head = "PUT /v2/keys/dir/key HTTP/1.0\r\nContent-Type: application/x-www-form-urlencoded";
    let put = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let write = || assert!(http_client::raw(port, put.as_bytes()).expect("answered").status < 300);
    write();
    let wait = |_| {
        let mut socket = http_client::connect(port);
        let request = "GET /v2/keys/dir?wait=true&recursive=true&stream=true&waitIndex=1 HTTP/1.1";
        write!(socket, "{request}\r\nHost: 127.0.0.1\r\n\r\n").expect("sent");
        socket
    };
    let paused: Vec<_> = (0..4).map(wait).collect();
    let is_closed = async || {
        write();
        has_closed_an_event_reader(&cluster)
    };
    until("a client that reads nothing loses its connection", is_closed).await;
    drop(paused);
    let response = http_client::get(port, "/v2/keys/dir?wait=true&recursive=true&waitIndex=1");
    assert!(response.body.len() > VALUE_BYTES, "{response:?}");
    wait_for_empty_pools(&cluster).await;
}

#[tokio::test]
async fn observers_that_read_nothing_are_closed() {
    let cluster = start().await;
    let mut election = ElectionClient::new(channel(&cluster.urls()[0]));
    let campaign = CampaignRequest { name: "name".into(), ..CampaignRequest::default() };
    let leader = election.campaign(campaign).await.expect("elected").into_inner().leader;
    let observe = ("/v3electionpb.Election/Observe", plain(&LeaderRequest { name: "name".into() }));
    let paused = tokio::spawn(stalled::stall(client_port(&cluster, 0), 20, observe, true));
    let is_closed = async || {
        let proclaim = ProclaimRequest { leader: leader.clone(), value: vec![1; VALUE_BYTES].into() };
        election.proclaim(proclaim).await.expect("proclaimed");
        has_closed_an_event_reader(&cluster)
    };
    until("a client that reads nothing loses its connection", is_closed).await;
    paused.await.expect("no panic");
    wait_for_empty_pools(&cluster).await;
}
