//! Tests the `grpc-timeout` header. The server cancels a call at its deadline, even if the client does not.

use std::time::{Duration, Instant};

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use tonic::Code;

use super::raw_client::{Call, KEEP_ALIVE, RANGE, RawResponse, WATCH, plain};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

const TIMEOUT_HEADER: &str = "grpc-timeout";

fn range() -> Call {
    Call::new(RANGE, plain(&pb::RangeRequest { key: "k".into(), ..Default::default() }))
}

/// Valid and invalid values of the `grpc-timeout` header.
const TIMEOUTS: [&str; 24] = [
    "1H",
    "1M",
    "1S",
    "1000m",
    "1000000u",
    "99999999n",
    "99999999H",
    "00000001S",
    "0S",
    "0n",
    "1n",
    "",
    "S",
    "1",
    "10",
    "1s",
    "-1S",
    "+1S",
    "1 S",
    "1.5S",
    "0x1S",
    "123456789m",
    "0000000001S",
    "soon",
];

#[tokio::test]
async fn timeouts_are_parsed_like_etcd() {
    let Some(etcd) = peer_or_skip("timeouts_are_parsed_like_etcd", "etcd") else { return };
    let (etcd, decklog) =
        tokio::join!(Server::start(&etcd, &["--unsafe-no-fsync"]), Server::start(decklog_program(), &[]));
    for timeout in TIMEOUTS {
        let call = range().with(TIMEOUT_HEADER, timeout);
        let [expected, found] = [&etcd, &decklog].map(|server| call.execute(server.launch.client_port));
        let (expected, found) = tokio::join!(expected, found);
        println!("{timeout:?}: {found:?}");
        assert_eq!(expected.messages.len(), found.messages.len(), "{timeout:?}");
        let without_messages = |response| RawResponse { messages: Vec::new(), ..response };
        assert_eq!(without_messages(expected), without_messages(found), "{timeout:?}");
    }
}

#[tokio::test]
async fn streams_end_at_their_deadline() {
    let server = Server::start(decklog_program(), &[]).await;
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let watch = Call::new(WATCH, plain(&watch));
    let renew = Call::new(KEEP_ALIVE, plain(&pb::LeaseKeepAliveRequest { id: 7 }));
    let health = Call::new("/grpc.health.v1.Health/Watch", plain(&()));
    let exceeded = Some((Code::DeadlineExceeded.into(), "context deadline exceeded".to_owned()));
    for (name, call, messages) in [
        ("a watch", watch.clone().without_half_close(), 1),
        ("a watch whose client has closed its side", watch, 1),
        ("lease renewals", renew.without_half_close(), 1),
        ("a stream without a message", Call::new(KEEP_ALIVE, Bytes::new()).without_half_close(), 0),
        ("a call without its message", Call::new(RANGE, Bytes::new()).without_half_close(), 0),
        ("half a message", Call::new(RANGE, range().body.slice(..6)).without_half_close(), 0),
        ("health", health, 1),
    ] {
        let started = Instant::now();
        let response = call.with(TIMEOUT_HEADER, "300m").execute(server.launch.client_port).await;
        assert_eq!((response.messages.len(), &response.status), (messages, &exceeded), "{name}");
        assert!(started.elapsed() >= Duration::from_millis(300), "{name}: {:?}", started.elapsed());
    }
    // The watchers of the expired watch calls must have been removed.
    let no_watcher = async || server.metric("etcd_debugging_mvcc_watcher_total") == 0.0;
    crate::support::until::until("no watcher is left", no_watcher).await;
}
