//! Tests that a member stays within its memory limit while it has the permitted number of connections, in each protocol.
//! The member runs in a cgroup, so the kernel kills it if it does not.

use std::time::Duration;

use bytes::Bytes;
use decklog::internal::net::{Socket, WireProtocol};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Mutex;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::super::members::channel;
use super::http_requests::{self, Protocol, SENT_BYTES};
use super::stalled;
use crate::calls::raw_client::{PUT, RANGE, WATCH, plain};
use crate::support::scrape::Scrape;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};
use crate::support::{http_client, limited};
use crate::tls::{authority, client_tls, with_tls};

const MEMORY_BYTES: usize = 256 << 20;
/// One connection is permitted for each 128 KiB. A few are left for the test's own requests.
const CONNECTIONS: usize = MEMORY_BYTES / (128 << 10) - 8;
/// The size of the requests that complete. Together, they exceed the memory limit.
const REQUEST_BYTES: usize = 140_000;
const VALUE_BYTES: usize = 1_000_000;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const CLOSED: &str = "decklog_memory_closed_connections_total";
const REFUSED: &str = "decklog_memory_refusals_total";

struct Member {
    server: Server,
    port: u16,
}

impl Member {
    async fn start() -> Self {
        Self::launch(Launch::new(decklog_program(), &["--enable-v2"])).await
    }

    async fn launch(mut launch: Launch) -> Self {
        let files = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })
            .expect("the hard limit is allowed");
        limited::limit_to(&mut launch, MEMORY_BYTES, 0);
        Self { port: launch.client_port, server: Server::launch(launch).await }
    }

    async fn metric(&self, name: &str) -> f64 {
        let port = self.port;
        let response = tokio::task::spawn_blocking(move || http_client::get(port, "/metrics")).await;
        Scrape::parse(&response.expect("the member is alive").body).total(name)
    }

    /// Lets all clients send a request at once, and keeps their connections until the last one has succeeded. A client
    /// repeats a request that is refused.
    async fn serve<T, E>(&self, call: impl AsyncFn() -> Result<T, E>) {
        let client = async |_| {
            let mut attempts = interval(RETRY_INTERVAL);
            attempts.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                attempts.tick().await;
                if let Ok(connection) = call().await {
                    return connection;
                }
            }
        };
        let clients = (0..CONNECTIONS).map(client).collect::<FuturesUnordered<_>>().collect::<Vec<_>>();
        let idle = timeout(3 * LIMIT, clients).await.expect("all clients are served");
        self.check_peak("sending, and then idle");
        drop(idle);
        until("all pools are empty", async || self.metric("decklog_memory_pool_used_bytes").await == 0.0)
            .await;
    }

    /// Lets all clients stall, until a metric reaches a count that shows the member's reaction.
    async fn stall<T>(
        &self,
        clients: &str,
        (metric, count): (&str, usize),
        client: impl AsyncFn(usize) -> T,
    ) {
        let mut stalled: FuturesUnordered<_> =
            (0..CONNECTIONS).map(async |number| client(number).await).collect();
        let run = async {
            while stalled.next().await.is_some() {}
            std::future::pending().await
        };
        tokio::select! {
            () = run => {}
            () = until(clients, async || self.metric(metric).await >= count as f64) => {}
        }
        self.check_peak(clients);
    }

    /// Checks the highest memory use so far, which also covers machines on which the test cannot create a cgroup.
    fn check_peak(&self, clients: &str) {
        let peak = self.server.peak_memory();
        println!("{clients}: at most {} MiB", peak >> 20);
        assert!(peak < MEMORY_BYTES, "{clients}: {} MiB", peak >> 20);
    }
}

async fn check_http_clients(protocol: Protocol) {
    let (member, request) = (Member::start().await, protocol.padded_request(REQUEST_BYTES));
    member.serve(async || http_requests::call(member.port, &request).await).await;

    let (member, unfinished) = (Member::start().await, protocol.unfinished_requests());
    let send =
        async |number: usize| http_requests::stall(member.port, &unfinished[number % unfinished.len()]).await;
    member.stall("stalled senders", (CLOSED, 1), send).await;

    let (member, get) = (Member::start().await, protocol.get());
    http_requests::call(member.port, &protocol.put(VALUE_BYTES)).await.expect("the put succeeds");
    member
        .stall("stalled readers", (CLOSED, 1), async |_| http_requests::stall(member.port, &get).await)
        .await;
}

#[tokio::test]
async fn json_clients_stay_within_the_memory_limit() {
    check_http_clients(Protocol::Json).await;
}

#[tokio::test]
async fn websocket_clients_stay_within_the_memory_limit() {
    check_http_clients(Protocol::Websocket).await;
}

#[tokio::test]
async fn v2_clients_stay_within_the_memory_limit() {
    check_http_clients(Protocol::V2).await;
}

#[tokio::test]
async fn grpc_clients_stay_within_the_memory_limit() {
    let member = Member::start().await;
    let url = member.server.launch.client_url();
    let range = pb::RangeRequest { key: vec![1; REQUEST_BYTES].into(), ..Default::default() };
    let call = async || {
        let mut kv = KvClient::new(channel(&url));
        kv.range(range.clone()).await.map(|_| kv)
    };
    member.serve(call).await;

    let put =
        pb::PutRequest { key: "large".into(), value: vec![1; VALUE_BYTES].into(), ..Default::default() };
    let (member, unfinished) = (Member::start().await, plain(&put).slice(..SENT_BYTES));
    let send = async |number: usize| {
        stalled::stall(member.port, 1, ([PUT, WATCH][number % 2], unfinished.clone()), false).await
    };
    member.stall("stalled senders", (CLOSED, 1), send).await;

    let member = Member::start().await;
    KvClient::new(member.server.channel.clone()).put(put).await.expect("the put succeeds");
    let get = plain(&pb::RangeRequest { key: "large".into(), ..Default::default() });
    member
        .stall("stalled readers", (CLOSED, 1), async |_| {
            stalled::stall(member.port, 1, (RANGE, get.clone()), true).await
        })
        .await;
}

/// Short responses are copied into the connection's buffers, where the pools do not cover them.
#[tokio::test]
async fn unread_short_responses_stay_within_the_memory_limit() {
    // In base64, a value of 10,000 bytes has over 13,000. Each stalled connection is charged for one response.
    let all_have_stalled = ("decklog_memory_pool_used_bytes", CONNECTIONS * 13_000);
    let (put, gets) = (Protocol::Json.put(10_000), Protocol::Json.get().repeat(100));
    let member = Member::start().await;
    http_requests::call(member.port, &put).await.expect("the put succeeds");
    member
        .stall("without TLS", all_have_stalled, async |_| http_requests::stall(member.port, &gets).await)
        .await;
    drop(member);

    let (_dir, authority) = authority();
    let tls = client_tls(&authority, "client").load().expect("the files are valid");
    let (launch, url) = with_tls(decklog_program(), &authority, &[]);
    let port: u16 = url.rsplit(':').next().and_then(|port| port.parse().ok()).expect("the URL has a port");
    let (member, turn) = (Member::launch(launch).await, Mutex::new(()));
    http_requests::call(member.port, &put).await.expect("the put succeeds");
    let client = async |_: usize| {
        // A member limits the number of unfinished handshakes, so connect one at a time.
        let own_turn = turn.lock().await;
        let socket = Socket::Tcp(http_requests::connect_with_small_buffers(port).await);
        let stream =
            tls.connect(socket, "127.0.0.1", WireProtocol::Http1).await.expect("the handshake succeeds");
        drop(own_turn);
        http_requests::stall_on(stream, &gets).await;
    };
    member.stall("with TLS", all_have_stalled, client).await;
}

#[tokio::test]
async fn unfinished_headers_stay_within_the_memory_limit() {
    let member = Member::start().await;
    let http1 = format!("GET /version HTTP/1.1\r\nHost: a\r\nX: {}", "x".repeat(SENT_BYTES)).into_bytes();
    // The preface and empty settings, followed by a HEADERS frame and CONTINUATION frames of 16 KiB each.
    let frame = |kind: u8| [&[0, 0x40, 0, kind, 0, 0, 0, 0, 1][..], &[0; 16 << 10]].concat();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    let http2 = [preface, frame(1), frame(9).repeat(14)].concat();
    let send = async |number: usize| http_requests::stall(member.port, [&http1, &http2][number % 2]).await;
    member.stall("unfinished headers", (REFUSED, CONNECTIONS / 4), send).await;
}

/// One HTTP/2 connection can carry any number of requests, so the limit on connections does not bound them.
#[tokio::test]
async fn unfinished_streams_of_one_connection_are_refused() {
    let member = Member::start().await;
    let json = format!(r#"{{"key":"{}"#, "a".repeat(SENT_BYTES)).into_bytes();
    let compressed = [&[1, 0, 16, 0, 0][..], &[0; SENT_BYTES]].concat();
    let gzip = [("content-type", "application/grpc"), ("grpc-encoding", "gzip")];
    for (path, headers, body) in [("/v3/lease/keepalive", &[][..], json), (WATCH, &gzip[..], compressed)] {
        let request = (path, Bytes::from(body));
        let refusals = || member.metric(REFUSED);
        let before = refusals().await;
        tokio::select! {
            error = stalled::stall_with(member.port, 2000, request, headers, false) => panic!("{path}: {error}"),
            () = until(path, async || refusals().await > before) => member.check_peak(path),
        }
    }
}
