//! Tests JSON gateway clients that close their connection while their call is waiting. The server must cancel the call,
//! and leave no watcher or lock key behind.

use std::io::Write;
use std::net::Shutdown;

use decklog::internal::net::{Target, WireProtocol};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::{send_text, websocket};
use crate::cluster::degraded::get;
use crate::cluster::members::Cluster;
use crate::support::certificates::Authority;
use crate::support::http_client::{self, post};
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;
use crate::tls::{authority, client_tls, with_tls};

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
/// Calls that block while lease 1 holds the lock `l`. Each of them has one watcher.
const CALLS: [(&str, &str); 4] = [
    ("lock/lock", r#"{"name":"bA==","lease":2}"#),
    ("election/campaign", r#"{"name":"bA==","lease":2}"#),
    ("election/observe", r#"{"name":"bA=="}"#),
    ("watch", r#"{"create_request":{"key":"cXVpZXQ="}}"#),
];

#[derive(Clone, Copy, Debug)]
enum Transport {
    Plain,
    Tls,
    /// The client sends a second request, which the server does not process until it has responded to the first.
    Pipelined,
    /// The request body uses chunked encoding, and the final chunk is never sent.
    Chunked,
    Websocket,
}

fn request(path: &str, body: &str) -> String {
    format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn chunk(body: &str) -> String {
    format!("{:x}\r\n{body}\r\n", body.len())
}

fn chunked_request(path: &str, body: &str) -> String {
    format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n{}", chunk(body))
}

/// Starts a call. Dropping the result closes its connection.
async fn start_call(
    server: &Server,
    tls: (&str, &Authority),
    transport: Transport,
    (path, body): (&str, &str),
) -> Box<dyn Send> {
    let plain = server.launch.client_url();
    let (url, sent) = match transport {
        Transport::Plain => (plain.as_str(), request(path, body)),
        Transport::Tls => (tls.0, request(path, body)),
        Transport::Pipelined => {
            (plain.as_str(), request(path, body) + &request("kv/range", &" ".repeat(30_000)))
        }
        Transport::Chunked => (plain.as_str(), chunked_request(path, body)),
        Transport::Websocket => {
            let mut socket = websocket(server, path).await;
            send_text(&mut socket, body).await;
            return Box::new(socket);
        }
    };
    let tls = client_tls(tls.1, "client").load().expect("the files are valid");
    let target = Target::of(url).expect("a valid URL");
    let mut stream = target.connect(&tls, WireProtocol::Http1).await.expect("the server listens");
    stream.write_all(sent.as_bytes()).await.expect("the request is sent");
    stream.flush().await.expect("the request is sent");
    Box::new(stream)
}

fn call(server: &Server, path: &str, body: &Value) -> Value {
    let response = post(server.launch.client_port, &format!("/v3/{path}"), &body.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    serde_json::from_str(&response.body).expect("valid JSON")
}

/// Checks whether the queue of the lock `l` contains only the holder's key.
fn has_no_waiter(server: &Server) -> bool {
    call(server, "kv/range", &json!({"key": "bC8=", "range_end": "bDA="}))["count"] == "1"
}

#[tokio::test]
async fn a_call_ends_when_its_client_hangs_up() {
    let (_dir, authority) = authority();
    let (launch, tls_url) = with_tls(decklog_program(), &authority, &[]);
    let server = Server::launch(launch).await;
    for id in [1, 2] {
        call(&server, "lease/grant", &json!({"ID": id, "TTL": 600}));
    }
    call(&server, "lock/lock", &json!({"name": "bA==", "lease": 1}));
    for transport in
        [Transport::Plain, Transport::Tls, Transport::Pipelined, Transport::Chunked, Transport::Websocket]
    {
        for waiting in CALLS {
            let client = start_call(&server, (&tls_url, &authority), transport, waiting).await;
            until(&format!("{transport:?} {waiting:?} waits"), async || server.metric(WATCHERS) == 1.0).await;
            drop(client);
            let has_ended = async || server.metric(WATCHERS) == 0.0 && has_no_waiter(&server);
            until(&format!("{transport:?} {waiting:?} ends"), has_ended).await;
        }
    }
}

/// As in etcd, `MoveLeader` has no timeout of its own. The target is dead and never becomes leader, so only the
/// client's disconnect ends the call.
#[tokio::test]
async fn a_transfer_of_leadership_ends_when_its_client_hangs_up() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    cluster.kill(target);
    let port = cluster.urls()[leader].rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let body = json!({"targetID": cluster.id(target).to_string()}).to_string();
    let mut stream = http_client::connect(port);
    stream
        .write_all(request("maintenance/transfer-leadership", &body).as_bytes())
        .expect("the request is sent");
    let has_counted = |metric: &str| {
        let counts =
            |line: &str| line.starts_with(metric) && line.contains("MoveLeader") && line.ends_with(" 1");
        get(&cluster, leader, "/metrics").body.lines().any(counts)
    };
    until("the call begins", async || has_counted("grpc_server_started_total")).await;
    drop(stream);
    until("the call ends", async || has_counted("grpc_server_handled_total")).await;
}

/// The server reads ahead on a watch's connection to detect a disconnect. Further requests that it reads in this way
/// must still be processed.
#[tokio::test]
async fn an_open_watch_takes_further_requests() {
    let server = Server::start(decklog_program(), &[]).await;
    let (path, body) = CALLS[3];
    let mut stream = http_client::connect(server.launch.client_port);
    for (watchers, sent) in (1..).zip([chunked_request(path, body), chunk(body), chunk(body)]) {
        stream.write_all(sent.as_bytes()).expect("the request is sent");
        until("the watcher exists", async || server.metric(WATCHERS) == f64::from(watchers)).await;
    }
}

/// `nc -N` closes its sending side after the request.
#[tokio::test]
async fn other_calls_respond_on_a_half_closed_connection() {
    let server = Server::start(decklog_program(), &[]).await;
    for (path, body) in [("lease/grant", r#"{"ID":1,"TTL":600}"#), ("lease/keepalive", r#"{"ID":1}"#)] {
        let mut stream = http_client::connect(server.launch.client_port);
        stream.write_all(request(path, body).as_bytes()).expect("the request is sent");
        stream.shutdown(Shutdown::Write).expect("the connection is open");
        let response = http_client::read(&mut stream).expect("the server answers");
        assert!(response.body.contains(r#""TTL":"600""#), "{path}: {response:?}");
    }
}
