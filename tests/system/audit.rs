//! Tests the audit log of a single member: calls through each client API, and keys that could break the line format.
//!
//! `users` covers logins and denied calls, `limits` covers large calls, and `gaps` covers crashes and output failures.
//! `cluster/audit.rs` covers changes made through other members.

mod gaps;
mod limits;
mod users;

use std::fs;
use std::path::Path;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use decklog::internal::wire::v3electionpb::{CampaignRequest, ResignRequest};
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

use crate::support::bad_disk;
use crate::support::http_client;
use crate::support::libraries::library_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{until, wait_for_sync};

pub const AUDIT_FLAG: &str = "--audit-log=audit.log";
/// The value and password that the tests use. It must never appear in the audit log, as plain text or in base64.
const SECRET: &str = "secret";
const SECRET_BASE64: &str = "c2VjcmV0";

/// Parses the complete lines of `audit.log` in `dir`.
pub fn lines(dir: &Path) -> Vec<Value> {
    parse(&fs::read(dir.join("audit.log")).expect("the audit log exists"))
}

fn parse(file: &[u8]) -> Vec<Value> {
    let whole = &file[..file.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1)];
    let text = std::str::from_utf8(whole).expect("the audit log is UTF-8");
    assert!(!text.contains(SECRET) && !text.contains(SECRET_BASE64) && !text.contains("$2"), "{text}");
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}")))
        .collect()
}

/// Checks whether an audit line has all fields of `pattern`. A null in the pattern requires the field to be absent.
fn matches_pattern(line: &Value, pattern: &Value) -> bool {
    match pattern {
        Value::Object(fields) => fields.iter().all(|(name, value)| matches_pattern(&line[name], value)),
        Value::Array(items) => line.as_array().is_some_and(|found| {
            found.len() == items.len()
                && found.iter().zip(items).all(|(found, item)| matches_pattern(found, item))
        }),
        _ => line == pattern,
    }
}

pub fn count(lines: &[Value], pattern: &Value) -> usize {
    lines.iter().filter(|line| matches_pattern(line, pattern)).count()
}

/// Waits for an audit line that matches `pattern`, and returns that line.
pub async fn expect(dir: &Path, pattern: Value) -> Value {
    let found = wait_for_sync(|| lines(dir).into_iter().find(|line| matches_pattern(line, &pattern))).await;
    found.unwrap_or_else(|| panic!("no line has {pattern}:\n{}", Value::from(lines(dir))))
}

/// The revisions that the lines report as changes, sorted.
pub fn revisions(lines: &[Value]) -> Vec<i64> {
    let changes = lines.iter().filter(|line| line["event"] == "call" || line["event"] == "applied");
    let mut revisions: Vec<i64> = changes.filter_map(|line| line["revision"].as_i64()).collect();
    revisions.sort_unstable();
    revisions
}

fn put(key: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: SECRET.into(), ..Default::default() }
}

fn range(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

fn operations(operations: impl IntoIterator<Item = Operation>) -> Vec<pb::RequestOp> {
    operations.into_iter().map(|operation| pb::RequestOp { request: Some(operation) }).collect()
}

async fn write(server: &Server, key: impl Into<Bytes>) {
    KvClient::new(server.channel.clone()).put(put(key)).await.expect("the key is written");
}

/// Sends an HTTP request such as `PUT /v2/keys/a` with a form body. Returns the status code.
fn send_form(server: &Server, request: &str, headers: &str, form: &str) -> u16 {
    let head = "Host: 127.0.0.1\r\nConnection: close\r\nContent-Type: application/x-www-form-urlencoded";
    let request =
        format!("{request} HTTP/1.1\r\n{head}\r\n{headers}Content-Length: {}\r\n\r\n{form}", form.len());
    http_client::raw(server.launch.client_port, request.as_bytes()).expect("the server answers").status
}

#[tokio::test]
async fn each_write_has_one_line_and_reads_none() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG]).await;
    let mut kv = KvClient::new(server.channel.clone());
    write(&server, "a").await;
    let compare = pb::Compare {
        key: "a".into(),
        target: pb::compare::CompareTarget::Value.into(),
        target_union: Some(pb::compare::TargetUnion::Value(SECRET.into())),
        ..Default::default()
    };
    let nested =
        pb::TxnRequest { success: operations([Operation::RequestPut(put("b"))]), ..Default::default() };
    let (success, failure) = ([Operation::RequestTxn(nested)], [Operation::RequestRange(range("a"))]);
    let txn =
        pb::TxnRequest { compare: vec![compare], success: operations(success), failure: operations(failure) };
    let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
    for _ in 0..2 {
        kv.txn(txn.clone()).await.expect("the transaction runs");
        kv.delete_range(all.clone()).await.expect("the keys are deleted");
    }
    kv.put(pb::PutRequest { lease: 7, ..put("c") }).await.expect_err("the lease does not exist");
    kv.put(put("")).await.expect_err("the key is empty");
    kv.range(range("a")).await.expect("the key is read");
    kv.txn(pb::TxnRequest { success: Vec::new(), ..txn }).await.expect("the transaction only reads");
    let lines = lines(server.stop().await.folder.path());
    let deleted = |deleted| json!([{"op": "delete", "key": "a", "range_end": "z", "deleted": deleted}]);
    let expected = json!([
        {"event": "start", "revision": 1, "reads": false},
        {"api": "grpc", "call": "Put", "keys": [{"op": "put", "key": "a"}], "result": "ok", "revision": 2},
        {"call": "Txn", "keys": [{"op": "put", "key": "b"}], "succeeded": true, "revision": 3},
        {"call": "DeleteRange", "keys": deleted(2), "revision": 4},
        {"call": "Txn", "keys": [{"op": "get", "key": "a"}], "succeeded": false, "revision": null},
        {"call": "DeleteRange", "keys": deleted(0), "result": "ok", "revision": null},
        {"keys": [{"key": "c", "lease": "7"}], "result": "failed", "error": "etcdserver: requested lease not found"},
        {"call": "Put", "result": "failed", "error": "etcdserver: key is not provided"},
        {"event": "stop", "revision": 4},
    ]);
    assert!(matches_pattern(&json!(lines), &expected), "{lines:#?}");
    assert!(lines[1]["address"].as_str().expect("a text").starts_with("127.0.0.1:"));
    humantime::parse_rfc3339(lines[1]["time"].as_str().expect("a text")).expect("a time");
}

#[tokio::test]
async fn calls_through_every_api_are_recorded() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG, "--audit-log-reads", "--enable-v2"]).await;
    let (port, dir) = (server.launch.client_port, server.launch.folder.path());
    let body = |key: &str| format!(r#"{{"key":"{key}","value":"{SECRET_BASE64}"}}"#);
    http_client::post(port, "/v3/kv/put", &body("YQ=="));
    expect(dir, json!({"api": "json", "call": "Put", "keys": [{"key": "a"}], "revision": 2})).await;
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("the server listens");
    let url = format!("ws://127.0.0.1:{port}/v3/kv/put");
    let (mut socket, _) = tokio_tungstenite::client_async(url, stream).await.expect("a websocket");
    socket.send(Message::text(body("Yg=="))).await.expect("the request is sent");
    socket.next().await.expect("an answer").expect("a message");
    expect(dir, json!({"api": "json", "keys": [{"key": "b"}], "revision": 3})).await;
    assert_eq!(send_form(&server, "PUT /v2/keys/c?value=secret", "", ""), 201);
    expect(dir, json!({"api": "v2", "call": "PUT /v2/keys/c", "keys": [{"op": "put"}], "revision": 4})).await;
    assert_eq!(send_form(&server, "PUT /v2/keys/c", "", "value=1&prevValue=2"), 412);
    expect(dir, json!({"call": "PUT /v2/keys/c", "result": "failed", "error": "Precondition Failed"})).await;
    let mut election = ElectionClient::new(server.channel.clone());
    let campaign = CampaignRequest { name: "e".into(), lease: 0, value: SECRET.into() };
    let leader = election.campaign(campaign).await.expect("elected").into_inner().leader;
    election.resign(ResignRequest { leader }).await.expect("resigned");
    expect(dir, json!({"call": "Campaign", "keys": [{"op": "put"}], "revision": 5})).await;
    expect(dir, json!({"call": "Resign", "keys": [{"op": "delete", "deleted": 1}], "revision": 6})).await;
    KvClient::new(server.channel.clone()).range(range("a")).await.expect("the key is read");
    expect(dir, json!({"call": "Range", "keys": [{"op": "get", "key": "a"}], "read_revision": 6})).await;
    assert_eq!(send_form(&server, "GET /v2/keys/c", "", ""), 200);
    expect(dir, json!({"call": "GET /v2/keys/c", "result": "ok"})).await;
    assert_eq!(revisions(&lines(server.stop().await.folder.path())), [2, 3, 4, 5, 6]);
}

#[tokio::test]
async fn implicit_deletions_list_their_keys() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG]).await;
    let (mut leases, dir) = (LeaseClient::new(server.channel.clone()), server.launch.folder.path());
    for id in [10, 11] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.expect("the lease is granted");
    }
    expect(dir, json!({"call": "LeaseGrant", "lease": "b", "ttl": 600, "result": "ok"})).await;
    let mut locks = LockClient::new(server.channel.clone());
    locks.lock(LockRequest { name: "l".into(), lease: 10 }).await.expect("the lock is free");
    let waiting = tokio::spawn(async move { locks.lock(LockRequest { name: "l".into(), lease: 11 }).await });
    expect(dir, json!({"call": "Lock", "keys": [{"op": "put", "key": "l/b", "lease": "b"}]})).await;
    waiting.abort();
    expect(dir, json!({"call": "Lock", "keys": [{"op": "delete", "key": "l/b"}], "revision": 4})).await;
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 10 }).await.expect("the lease exists");
    expect(dir, json!({"event": "call", "call": "LeaseRevoke", "lease": "a"})).await;
    expect(dir, json!({"event": "applied", "call": "LeaseRevoke", "keys": [{"key": "l/a"}], "revision": 5}))
        .await;
    // A busy machine may let the lease expire before the put.
    until("a key has a short lease", async || {
        let lease = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 1 }).await.expect("granted");
        let put = pb::PutRequest { lease: lease.get_ref().id, ..put("short") };
        KvClient::new(server.channel.clone()).put(put).await.is_ok()
    })
    .await;
    expect(dir, json!({"call": "LeaseExpiry", "keys": [{"op": "delete", "key": "short"}], "revision": 7}))
        .await;
}

#[tokio::test]
async fn abandoned_write_is_recorded_with_its_revision() {
    let mut launch = Launch::new(decklog_program(), &[AUDIT_FLAG]);
    let dir = launch.folder.path().to_owned();
    let test = "abandoned_write_is_recorded_with_its_revision";
    let Some(library) = library_or_skip(test, "bad_disk", &dir) else { return };
    launch.variables = bad_disk::variables(&library, &dir);
    let server = Server::launch(launch).await;
    write(&server, "first").await;
    bad_disk::inject(&dir, "hanging-sync", "data");
    let mut kv = KvClient::new(server.channel.clone());
    let call = tokio::spawn(async move { kv.put(put("late")).await });
    until("the write is proposed", async || server.metric("etcd_server_proposals_pending") > 0.0).await;
    call.abort();
    expect(&dir, json!({"event": "call", "keys": [{"key": "late"}], "result": "unknown", "revision": null}))
        .await;
    bad_disk::clear(&dir);
    expect(&dir, json!({"event": "applied", "call": "Put", "keys": [{"key": "late"}], "revision": 3})).await;
}

#[tokio::test]
async fn concurrent_writes_report_each_revision_once() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG]).await;
    let calls: Vec<_> = (0..300)
        .map(|number| {
            let mut kv = KvClient::new(server.channel.clone());
            tokio::spawn(async move { kv.put(put(format!("{number}"))).await })
        })
        .collect();
    // A third of the clients hang up, at any point of their calls.
    for three in calls.chunks(3) {
        three[0].abort();
        tokio::task::yield_now().await;
    }
    futures_util::future::join_all(calls).await;
    let lines = lines(server.stop().await.folder.path());
    let last = lines.last().and_then(|stop| stop["revision"].as_i64()).expect("the stop has a revision");
    assert!(last > 200);
    assert_eq!(revisions(&lines), (2..=last).collect::<Vec<_>>());
}

#[tokio::test]
async fn any_key_stays_within_one_line() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG]).await;
    let odd = "\"}\n{\"event\":\"stop\"}\r\\\0\u{1b}[31m\u{85}\u{9b}\u{2028}ä";
    for key in [odd.into(), Bytes::from_static(b"\xff\n"), format!("a{}", "ä".repeat(500_000)).into()] {
        write(&server, key).await;
    }
    let launch = server.stop().await;
    let expected = json!([
        {"event": "start"},
        {"keys": [{"key": odd, "truncated": null}]},
        {"keys": [{"key": null, "key_base64": "/wo="}]},
        {"keys": [{"key": format!("a{}", "ä".repeat(511)), "truncated": true}]},
        {"event": "stop"},
    ]);
    let text = fs::read_to_string(launch.folder.path().join("audit.log")).expect("the file is UTF-8");
    assert!(matches_pattern(&json!(parse(text.as_bytes())), &expected), "{text}");
    assert!(!text.contains(|letter: char| (letter.is_control() && letter != '\n') || letter == '\u{2028}'));
}
