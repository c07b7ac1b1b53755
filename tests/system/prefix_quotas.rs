//! Tests `--prefix-quota` and `--compact-when-full` on one member. `cluster` and `kubernetes` have further tests.

mod rules;

use std::process::Command;
use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as Operation;
use serde_json::Value;
use tonic::Code;
use tonic::transport::Channel;

use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

pub fn put(key: &str, bytes: usize) -> Operation {
    Operation::RequestPut(pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    })
}

pub fn delete(prefix: &str) -> Operation {
    let (key, range_end) = (prefix.to_owned().into(), format!("{prefix}~").into());
    Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

pub fn txn(success: &[Operation], failure: &[Operation]) -> Operation {
    let [success, failure] = [success, failure]
        .map(|branch| branch.iter().map(|it| pb::RequestOp { request: Some(it.clone()) }).collect());
    Operation::RequestTxn(pb::TxnRequest { compare: Vec::new(), success, failure })
}

/// Sends a write. Returns the error message if it is refused for lack of space, and panics on any other error.
pub async fn write(channel: &Channel, operation: Operation) -> Result<(), String> {
    let mut kv = KvClient::new(channel.clone());
    let result = match operation {
        Operation::RequestPut(put) => kv.put(put).await.map(drop),
        Operation::RequestDeleteRange(delete) => kv.delete_range(delete).await.map(drop),
        Operation::RequestTxn(txn) => kv.txn(txn).await.map(drop),
        Operation::RequestRange(_) => panic!("a range is no write"),
    };
    result.map_err(|status| {
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        status.message().to_owned()
    })
}

pub fn full(prefix: &str, quota: &str) -> Result<(), String> {
    Err(format!("decklog: the prefix \"{prefix}\" has reached its quota of {quota}"))
}

/// Runs a Decklog command. Returns its stdout and stderr, with whitespace collapsed to single spaces.
fn run_tool(words: &[&str]) -> String {
    let output =
        CapturedProcess::run(Command::new(decklog_program()).args(words), "", LIMIT).expect("it ends");
    Vec::from_iter((output.stdout_text() + &output.stderr_text()).split_whitespace()).join(" ")
}

pub fn du(url: &str, words: &[&str]) -> Value {
    let text = run_tool(
        &[&["du", "-w", "json", "--dial-timeout=50s", "--command-timeout=50s", "--endpoints", url], words]
            .concat(),
    );
    text.parse().expect(&text)
}

async fn status(server: &Server) -> pb::StatusResponse {
    MaintenanceClient::new(server.channel.clone())
        .status(pb::StatusRequest {})
        .await
        .expect("a status")
        .into_inner()
}

/// Runs the writes in order, and checks each result. A refused write must change nothing, and raise no alarm.
async fn check_writes(server: &Server, steps: &[(Operation, Result<(), String>)]) {
    for (step, (operation, expected)) in steps.iter().enumerate() {
        let before = status(server).await.header.map(|header| header.revision);
        assert_eq!(write(&server.channel, operation.clone()).await, *expected, "step {step}");
        let after = status(server).await;
        assert!(expected.is_ok() || after.header.map(|header| header.revision) == before, "step {step}");
        assert_eq!(after.errors, [""; 0], "step {step}");
    }
}

#[tokio::test]
async fn a_full_prefix_refuses_only_new_keys_and_large_growth() {
    let server =
        Server::start(decklog_program(), &["--prefix-quota=/secret/=10KiB", "--quota-backend-bytes=1000000"])
            .await;
    let refused = || full("/secret/", "10 KiB");
    let steps = [
        (put("/secret/a", 5000), Ok(())),
        // Each key-value pair here counts as 20 bytes more than its value.
        (put("/secret/b", 5201), refused()),
        (put("/secret/b", 5200), Ok(())),
        (put("/secret/c", 0), refused()),
        (put("/secret/a", 6100), refused()),
        (put("/secret/a", 6024), Ok(())),
        (put("/secret/a", 6000), Ok(())),
        (put("/secret/larger-than-the-store", 1_100_000), refused()),
        (put("/secret", 20_000), Ok(())),
        (put("/secret0", 20_000), Ok(())),
        (txn(&[delete("/secret/b")], &[]), Ok(())),
        (put("/secret/c", 4000), Ok(())),
        (put("/secret/b", 500), refused()),
    ];
    check_writes(&server, &steps).await;
    assert_eq!(server.metric("decklog_prefix_quota_refusals_total"), 5.0);
    assert!(!http_client::get(server.launch.client_port, "/metrics").body.contains("secret"));
    let too_large = write(&server.channel, put("other", 1_100_000)).await;
    assert_eq!(too_large, Err("etcdserver: mvcc: database space exceeded".to_owned()));
    let log = server.stop().await.log();
    for warning in ["a prefix is approaching its quota", "a prefix has reached its quota"] {
        let lines = log.lines().filter(|line| line.contains(warning) && line.contains("/secret/"));
        assert_eq!(lines.count(), 1, "{log}");
    }
}

#[tokio::test]
async fn a_transaction_counts_with_its_larger_branch() {
    let server = Server::start(decklog_program(), &["--prefix-quota=*/=2keys"]).await;
    let key = |name: &str| put(&format!("a/{name}"), 1);
    let (three, refused) = (["1", "2", "3"].map(key), || full("a/", "2 keys"));
    let steps = [
        (txn(&three, &[]), refused()),
        (txn(&[put("b/1", 1)], &three), refused()),
        (txn(&[key("1"), txn(&[], &three[1..])], &[]), refused()),
        // No branch writes more than two keys, so this transaction fits. It also creates the child prefix `a/`.
        (txn(&[key("1"), txn(&[key("2")], &[key("2")])], &three[1..]), Ok(())),
        (txn(&[delete("a/1"), key("3")], &[]), refused()),
        (txn(&[put("a/1", 100_000), put("b/1", 1)], &[]), Ok(())),
        (delete("a/1"), Ok(())),
        (key("3"), Ok(())),
    ];
    check_writes(&server, &steps).await;
}

#[tokio::test]
async fn explicit_rules_override_the_wildcard_and_nested_rules_all_apply() {
    let flags =
        ["--prefix-quota=/r/*/=1key,/r/pods/=3keys,/r/pods/*/=2keys", "--prefix-quota=/r/=7keys,/r/=1MB"];
    let server = Server::start(decklog_program(), &flags).await;
    let long = format!("/r/{}/", "x".repeat(100_000));
    let steps = [
        (txn(&[put(&format!("{long}1"), 0), put(&format!("{long}2"), 0)], &[]), full(&long[..200], "1 key")),
        (put("/r/ä\n/1", 0), Ok(())),
        (put("/r/ä\n/2", 0), full("/r/ä\\n/", "1 key")),
        (put("/r/pods/a/1", 0), Ok(())),
        (put("/r/pods/a/2", 0), Ok(())),
        (put("/r/pods/a/3", 0), full("/r/pods/a/", "2 keys")),
        (put("/r/pods/b/1", 0), Ok(())),
        (put("/r/pods/b/2", 0), full("/r/pods/", "3 keys")),
        (put("/r/large", 1_000_000), full("/r/", "1 MB")),
        (txn(&["/r/1", "/r/11", "/r/111"].map(|key| put(key, 10_000)), &[]), Ok(())),
        (put("/r/2", 0), full("/r/", "7 keys")),
    ];
    check_writes(&server, &steps).await;
    let text = run_tool(&["du", "/r/pods/b/", "--endpoints", &server.launch.client_url()]);
    let table = "FULL USED QUOTA PREFIX 100 % 7 keys 7 keys /r/ 100 % 3 keys 3 keys /r/pods/ \
                 50 % 1 keys 2 keys /r/pods/b/ 3 % 30 kB 1.0 MB /r/";
    assert!(text.ends_with(table), "{text}");

    let mut launch = server.stop().await;
    launch.more_flags.clear();
    let server = Server::launch(launch).await;
    check_writes(&server, &[(put("/r/2", 0), Ok(()))]).await;
    assert_eq!(du(&server.launch.client_url(), &[]).get("quotas"), None);
}

#[tokio::test]
async fn quotas_apply_to_locks_json_and_v2_but_not_to_leases() {
    let server = Server::start(decklog_program(), &["--prefix-quota=*/=1key", "--enable-v2"]).await;
    let port = server.launch.client_port;
    // In base64, `YQ==` is `a`, and `YS8x` is `a/1`.
    for (path, body, status, text) in [
        ("lease/grant", r#"{"ID": 1, "TTL": 600}"#, 200, "600"),
        ("lock/lock", r#"{"name": "YQ==", "lease": 1}"#, 200, "YS8x"),
        ("lock/lock", r#"{"name": "YQ=="}"#, 429, "quota of 1 key"),
        ("election/campaign", r#"{"name": "YQ=="}"#, 429, "quota of 1 key"),
        ("kv/put", r#"{"key": "YS8y"}"#, 429, "quota of 1 key"),
        ("lease/keepalive", r#"{"ID": 1}"#, 200, r#""TTL":"600""#),
        ("lease/revoke", r#"{"ID": 1}"#, 200, "header"),
        ("kv/put", r#"{"key": "YS8y"}"#, 200, "header"),
    ] {
        let response = http_client::post(port, &format!("/v3/{path}"), body);
        assert!(response.status == status && response.body.contains(text), "{path}: {}", response.body);
    }
    for (method, path, text) in [
        ("PUT", "a?value=1&ttl=600", "createdIndex"),
        ("PUT", "b?value=1&ttl=9000", "quota of 1 key"),
        ("PUT", "a?refresh=true&ttl=600", "createdIndex"),
        ("DELETE", "a", "createdIndex"),
    ] {
        let response = http_client::send(port, method, &format!("/v2/keys/{path}")).body;
        assert!(response.contains(text), "{method} {path}: {response}");
    }
    let mut leases = pb::lease_client::LeaseClient::new(server.channel.clone());
    until("the refused write has left no lease", async || {
        for lease in leases.lease_leases(pb::LeaseLeasesRequest {}).await.expect("listed").into_inner().leases
        {
            let ttl_response =
                leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: lease.id, keys: false }).await;
            if ttl_response.expect("answered").into_inner().granted_ttl == 9000 {
                return false;
            }
        }
        true
    })
    .await;
}

#[tokio::test]
async fn a_thousand_rules_and_ten_thousand_children() {
    let named: String = (0..999).map(|child| format!(",/t/{child}/=4keys")).collect();
    let server = Server::start(decklog_program(), &[&format!("--prefix-quota=/t/*/=2keys{named}")]).await;
    for puts in Vec::from_iter((0..10_000).map(|child| put(&format!("/t/{child}/a"), 1))).chunks(100) {
        write(&server.channel, txn(puts, &[])).await.expect("each child has room");
    }
    let steps = [
        (put("/t/9980/b", 1), Ok(())),
        (put("/t/9980/c", 1), full("/t/9980/", "2 keys")),
        (txn(&[put("/t/998/b", 1), put("/t/998/c", 1)], &[]), Ok(())),
        (delete("/t/5000/"), Ok(())),
    ];
    check_writes(&server, &steps).await;
    let report = du(&server.launch.client_url(), &["--limit=2"]);
    assert_eq!([0, 1].map(|row| &report["quotas"][row]["prefix"]), ["/t/9980/", "/t/998/"]);
    assert_eq!(report["other_quotas"], 9997);
}

#[tokio::test]
async fn a_full_prefix_does_not_keep_other_keys_from_being_restored() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let backup = dir.path().join("backup").display().to_string();
    let source = Server::start(decklog_program(), &[&format!("--backup-to={backup}")]).await;
    check_writes(&source, &[(txn(&[put("/a/1", 2000), put("/b/1", 2000)], &[]), Ok(()))]).await;
    let target = Server::start(decklog_program(), &["--prefix-quota=/a/=1kB"]).await;
    let mut output = String::new();
    until("the backup has the keys", async || {
        output =
            run_tool(&["restore", "--from", &backup, "--into", &target.launch.client_url(), "--prefix=/"]);
        println!("{output}");
        output.contains("has reached its quota of 1 kB")
    })
    .await;
    assert!(output.contains("Keys restored: 1"), "{output}");
}

#[tokio::test]
async fn compact_when_full_keeps_recent_history_and_the_alarm_clears() {
    let flags = ["--quota-backend-bytes=1000000", "--compact-when-full=2s", "--clear-nospace-alarm"];
    let server = Server::start(decklog_program(), &flags).await;
    check_writes(&server, &[(put("key", 850_000), Ok(()))]).await;
    until("the store has the value", async || status(&server).await.db_size_in_use > 850_000).await;
    let replaced = Instant::now();
    check_writes(&server, &[(put("key", 100_000), Ok(()))]).await;
    write(&server.channel, put("key", 1_000_000)).await.expect_err("the store is full");
    let mut kv = KvClient::new(server.channel.clone());
    until("the first value is compacted", async || {
        let first =
            pb::RangeRequest { key: "key".into(), revision: 2, count_only: true, ..Default::default() };
        kv.range(first).await.is_err_and(|status| status.code() == Code::OutOfRange)
    })
    .await;
    assert!(replaced.elapsed() >= Duration::from_secs(2));
    until("the alarm ends", async || write(&server.channel, put("key", 1)).await.is_ok()).await;
}
