//! Tests that the gRPC metrics count each call once, however it ends. Without a leader, clients cancel their calls
//! before the server times them out, and the standard alerts depend on those calls being counted.

use std::io::{Read, Write};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use decklog::internal::telemetry::Scrape;
use decklog::internal::wire::etcdserverpb as pb;

use super::raw_client::{Call, KEEP_ALIVE, PUT, RANGE, plain};
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const PROPOSALS_FAILED: &str = "etcd_server_proposals_failed_total";

/// Starts two members and kills one. Returns the survivor once it has no leader.
async fn lose_leader(binary: &Path, flags: &[&str]) -> Server {
    let mut launches = [(); 2].map(|()| Launch::new(binary, flags));
    let [one, two] = launches.each_ref().map(|launch| format!("http://127.0.0.1:{}", launch.peer_port));
    for (launch, name) in launches.iter_mut().zip(["one", "two"]) {
        launch
            .more_flags
            .extend([format!("--name={name}"), format!("--initial-cluster=one={one},two={two}")]);
    }
    let [mut one, mut two] = launches.map(Server::spawn);
    tokio::join!(one.wait_until_it_serves(), two.wait_until_it_serves());
    drop(two);
    until("the member has no leader", async || one.metric("etcd_server_has_leader") == 0.0).await;
    one
}

/// Returns the number of completed calls of a method, by status code.
fn handled_calls(server: &Server, path: &str) -> Vec<(String, f64)> {
    let (service, method) = path[1..].split_once('/').expect("a path has both");
    Scrape::new(&http_client::get(server.launch.client_port, "/metrics").body)
        .series("grpc_server_handled_total")
        .filter(|series| series.labels["grpc_service"] == service && series.labels["grpc_method"] == method)
        .filter(|series| series.value > 0.0)
        .map(|series| (series.labels["grpc_code"].clone(), series.value))
        .collect()
}

fn started_calls(server: &Server, path: &str, kind: &str) -> f64 {
    let (service, method) = path[1..].split_once('/').expect("a path has both");
    let labels = format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"");
    server.metric(&format!("grpc_server_started_total{{{labels}}}"))
}

fn put() -> Call {
    Call::new(PUT, plain(&pb::PutRequest { key: "k".into(), ..Default::default() }))
}

/// Sends a call, waits until it has reached the server, and cancels it.
async fn cancel(call: Call, port: u16, has_arrived: impl AsyncFnMut() -> bool) {
    let open = call.send(port).await;
    until("the call arrives", has_arrived).await;
    open.cancel().await;
}

/// Makes three puts fail: by a deadline, by cancellation, and by etcdctl's timeout. `timed_out` and `cancelled` are the
/// status codes under which the first two must be counted.
async fn check_puts(server: &Server, etcdctl: &Path, timed_out: &str, cancelled: &str) {
    let port = server.launch.client_port;
    let count = |code: &str| {
        handled_calls(server, PUT).iter().find(|(known, _)| known == code).map_or(0.0, |it| it.1)
    };
    let failed = server.metric(PROPOSALS_FAILED);
    let response = put().with("grpc-timeout", "300m").execute(port).await;
    assert!(
        response.status.is_none_or(|(code, text)| (code, text.as_str()) == (4, "context deadline exceeded"))
    );
    until("the call after its deadline is counted", async || count(timed_out) >= 1.0).await;
    let before = count(cancelled);
    let started = started_calls(server, PUT, "unary");
    cancel(put(), port, async || started_calls(server, PUT, "unary") > started).await;
    until("the cancelled call is counted", async || count(cancelled) == before + 1.0).await;
    let mut command = Command::new(etcdctl);
    command.arg(format!("--endpoints=127.0.0.1:{port}")).args(["--command-timeout=1s", "put", "k", "v"]);
    assert_ne!(command.output().expect("etcdctl runs").status.code(), Some(0));
    let three_calls = async || handled_calls(server, PUT).iter().map(|(_, count)| count).sum::<f64>() == 3.0;
    until("all three calls are counted", three_calls).await;
    until("all three proposals are counted", async || server.metric(PROPOSALS_FAILED) == failed + 3.0).await;
}

/// Checks that a `/readyz` probe is counted in the health check metrics, although its client disconnects after a
/// second.
async fn check_probe(server: &Server) {
    let is_counted = |name: &str, status: &str| {
        let labels = format!("{{name=\"{name}\",status=\"{status}\",type=\"readyz\"}}");
        let line = format!("etcd_server_healthchecks_total{labels} 1");
        http_client::get(server.launch.client_port, "/metrics").body.lines().any(|found| found == line)
    };
    let mut stream = http_client::connect(server.launch.client_port);
    stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a limit above zero");
    stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n").expect("the server reads");
    assert!(stream.read(&mut [0]).is_err(), "a member without a leader is not ready");
    drop(stream);
    until("the failed check is counted", async || is_counted("linearizable_read", "error")).await;
    let others = ["data_corruption", "serializable_read", "non_learner"];
    assert_eq!(others.map(|name| is_counted(name, "success")), [true; 3]);
}

#[tokio::test]
async fn calls_without_leader_count_as_failed() {
    let test = "calls_without_leader_count_as_failed";
    let (Some(etcd), Some(etcdctl)) = (peer_or_skip(test, "etcd"), peer_or_skip(test, "etcdctl")) else {
        return;
    };
    let (etcd, decklog) =
        tokio::join!(lose_leader(&etcd, &["--unsafe-no-fsync"]), lose_leader(decklog_program(), &[]));
    check_puts(&etcd, &etcdctl, "Unknown", "Unknown").await;
    check_probe(&etcd).await;
    check_puts(&decklog, &etcdctl, "DeadlineExceeded", "Unknown").await;
    check_probe(&decklog).await;
}

#[tokio::test]
async fn each_call_is_counted_once() {
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    let range = Call::new(RANGE, plain(&pb::RangeRequest { key: "k".into(), ..Default::default() }));
    let half_message = Call::new(RANGE, range.body.slice(..6));
    let calls = [
        range.clone(),
        range.clone().with("grpc-timeout", "soon"),
        range.clone().with("grpc-timeout", "0n"),
        range.clone().with("grpc-encoding", "deflate"),
        range.clone().with("client-api-version", "3.5"),
        Call::new(RANGE, plain(&())),
        Call::new(RANGE, Bytes::from(vec![0xff; 9])),
        half_message.clone().without_half_close().with("grpc-timeout", "100m"),
    ];
    for call in &calls {
        call.execute(port).await;
    }
    cancel(half_message.without_half_close(), port, async || started_calls(&server, RANGE, "unary") == 9.0)
        .await;
    let renewals = Call::new(KEEP_ALIVE, plain(&pb::LeaseKeepAliveRequest { id: 7 }));
    renewals.clone().execute(port).await;
    cancel(renewals.without_half_close(), port, async || {
        started_calls(&server, KEEP_ALIVE, "bidi_stream") == 2.0
    })
    .await;
    let expected = [
        ("DeadlineExceeded", 2.0),
        ("Internal", 1.0),
        ("InvalidArgument", 1.0),
        ("OK", 2.0),
        ("ResourceExhausted", 1.0),
        ("Unimplemented", 1.0),
        ("Unknown", 1.0),
    ];
    let expected = expected.map(|(code, count)| (code.to_owned(), count));
    until("every range is counted once", async || handled_calls(&server, RANGE) == expected).await;
    let expected = [("Canceled", 1.0), ("OK", 1.0)].map(|(code, count)| (code.to_owned(), count));
    until("every stream is counted once", async || handled_calls(&server, KEEP_ALIVE) == expected).await;
    assert_eq!(started_calls(&server, RANGE, "unary"), 9.0);
}
