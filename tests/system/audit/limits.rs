//! Tests the audit log's size and rate limits. They must never hide a change, and denied calls must not crowd changes
//! out of the log.

use std::collections::BTreeSet;
use std::fs;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use serde_json::{Value, json};

use super::users::{log_in, start, with_token};
use super::{AUDIT_FLAG, Operation, SECRET, count, expect, lines, matches_pattern, operations, put, range};
use crate::support::server::{Launch, Server, decklog_program};

fn txn(success: impl IntoIterator<Item = Operation>) -> pb::TxnRequest {
    pb::TxnRequest { success: operations(success), ..Default::default() }
}

/// Returns a key of 1 KiB that takes 6 KiB in JSON.
fn long_key(number: usize) -> String {
    format!("{number:04}{}", "\x01".repeat(1020))
}

/// Returns the keys that `operation` was applied to in the audit lines that match `pattern`.
fn keys(lines: &[Value], pattern: &Value, operation: &str) -> BTreeSet<String> {
    let used =
        lines.iter().filter(|line| matches_pattern(line, pattern)).filter_map(|line| line["keys"].as_array());
    let used = used.flatten().filter(|used| used["op"] == operation);
    used.map(|used| used["key"].as_str().expect("a text").to_owned()).collect()
}

#[tokio::test]
async fn many_reads_do_not_hide_a_change() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG]).await;
    let reads = Operation::RequestTxn(txn(vec![Operation::RequestRange(range("read")); 60]));
    let delete = pb::DeleteRangeRequest { key: "hidden".into(), ..Default::default() };
    for change in [Operation::RequestPut(put("hidden")), Operation::RequestDeleteRange(delete)] {
        let request = txn(std::iter::repeat_n(reads.clone(), 17).chain([change]));
        KvClient::new(server.channel.clone()).txn(request).await.expect("the transaction runs");
    }
    let lines = lines(server.stop().await.folder.path());
    for (revision, operation) in [(2, "put"), (3, "delete")] {
        let changed =
            json!({"event": "call", "keys": [{"op": operation, "key": "hidden"}], "revision": revision});
        assert_eq!(count(&lines, &changed), 1, "{operation}");
    }
    assert_eq!(count(&lines, &json!({"omitted_keys": 20, "part": 1})), 2);
}

#[tokio::test]
async fn changes_larger_than_the_queue_list_every_key() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG, "--max-txn-ops=2000"]).await;
    let (mut leases, dir) = (LeaseClient::new(server.channel.clone()), server.launch.folder.path());
    leases.lease_grant(pb::LeaseGrantRequest { id: 10, ttl: 600 }).await.expect("the lease is granted");
    let all: BTreeSet<_> = (0..800).map(long_key).collect();
    let puts = all.iter().map(|key| Operation::RequestPut(pb::PutRequest { lease: 10, ..put(key.clone()) }));
    KvClient::new(server.channel.clone()).txn(txn(puts)).await.expect("the keys are written");
    expect(dir, json!({"event": "call", "revision": 2, "part": 4})).await;
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 10 }).await.expect("the lease exists");
    let lines = lines(server.stop().await.folder.path());
    assert!(keys(&lines, &json!({"event": "call", "revision": 2}), "put") == all);
    assert!(keys(&lines, &json!({"event": "applied", "revision": 3}), "delete") == all);
    assert_eq!(count(&lines, &json!({"event": "gap"})), 0);
}

#[tokio::test]
async fn calls_without_a_login_write_few_short_lines() {
    const CALLS: u64 = 90;
    let server = start(Launch::new(decklog_program(), &[])).await;
    let app = log_in(&server, "app", SECRET).await.expect("the password is correct");
    let mut kv = KvClient::new(server.channel.clone());
    let puts = |count| txn((0..count).map(|number| Operation::RequestPut(put(long_key(number)))));
    for _ in 0..CALLS / 2 {
        kv.txn(puts(20)).await.expect_err("there is no token");
        // The limit on operations is checked before authentication.
        kv.txn(puts(129)).await.expect_err("there are too many operations");
    }
    kv.txn(with_token(&app, puts(20))).await.expect_err("the keys are those of others");
    kv.put(with_token(&app, put("own/a"))).await.expect("the role allows it");
    let launch = server.stop().await;
    let text = fs::read_to_string(launch.folder.path().join("audit.log")).expect("the file exists");
    let longest = text.lines().map(str::len).max();
    assert!(text.len() < 400 << 10 && longest < Some(8 << 10), "{} {longest:?}", text.len());
    let lines = lines(launch.folder.path());
    let written = count(&lines, &json!({"call": "Txn", "user": null})) as u64;
    let counted: u64 = lines.iter().filter_map(|line| line["hosts"]["127.0.0.1"].as_u64()).sum();
    assert!(written > 0 && written + counted == CALLS, "{written} {counted}");
    assert_eq!(count(&lines, &json!({"user": "app", "result": "denied", "omitted_keys": 16})), 1);
    assert_eq!(count(&lines, &json!({"user": "app", "keys": [{"key": "own/a"}], "revision": 2})), 1);
}
