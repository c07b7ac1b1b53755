//! Tests the audit log file: its permissions, its rotation, and the `gap` lines that report missing records.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use serde_json::json;

use super::{
    AUDIT_FLAG, Operation, expect, lines, matches_pattern, operations, parse, put, revisions, write,
};
use crate::support::captured::CapturedProcess;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::small_disk::SmallDisk;
use crate::support::until::{LIMIT, until};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("the file exists").permissions().mode() & 0o777
}

/// Runs a transaction whose audit line is about 600 KiB, because JSON needs six bytes for each control character.
/// Returns the transaction's revision.
async fn write_long_line(server: &Server) -> i64 {
    let puts = (0..100).map(|number| Operation::RequestPut(put(format!("{number}{}", "\x01".repeat(1000)))));
    let txn = pb::TxnRequest { success: operations(puts), ..Default::default() };
    let response = KvClient::new(server.channel.clone()).txn(txn).await.expect("the keys are written");
    response.into_inner().header.expect("a header").revision
}

#[tokio::test]
async fn startup_reports_kills_and_unrecorded_runs() {
    let launch = Server::start(decklog_program(), &[AUDIT_FLAG]).await.stop().await;
    let server = Server::launch(launch).await;
    expect(server.launch.folder.path(), json!({"event": "stop"})).await;
    until("the second start is written", async || lines(server.launch.folder.path()).len() == 3).await;
    let mut launch = Server::launch(server.kill()).await.stop().await;
    launch.more_flags.clear();
    let server = Server::launch(launch).await;
    write(&server, "unrecorded").await;
    let mut launch = server.stop().await;
    launch.more_flags.push(AUDIT_FLAG.to_owned());
    let launch = Server::launch(launch).await.stop().await;
    let [start, stop] = ["start", "stop"].map(|event| json!({"event": event}));
    let gap = |reason| json!({"event": "gap", "reason": reason});
    let (killed, changed) = (
        gap("the previous run did not write its last lines"),
        gap("the data has changed since the last line"),
    );
    let found = json!(lines(launch.folder.path()));
    assert!(
        matches_pattern(&found, &json!([start, stop, start, killed, start, stop, changed, start, stop])),
        "{found}"
    );
    fs::remove_file(launch.folder.path().join("audit.log")).expect("the file exists");
    let found = json!(lines(Server::launch(launch).await.stop().await.folder.path()));
    let unknown = gap("this output does not show how the previous run ended");
    assert!(matches_pattern(&found, &json!([unknown, start, stop])), "{found}");
}

#[tokio::test]
async fn changes_replayed_at_startup_are_marked() {
    let server = Server::start(decklog_program(), &[AUDIT_FLAG, "--backend-batch-interval=1h"]).await;
    write(&server, "early").await;
    let server = Server::launch(server.kill()).await;
    let mut leases = LeaseClient::new(server.channel.clone());
    leases.lease_grant(pb::LeaseGrantRequest { id: 10, ttl: 600 }).await.expect("the lease is granted");
    let leased = pb::PutRequest { lease: 10, ..put("late") };
    KvClient::new(server.channel.clone()).put(leased).await.expect("the key is written");
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 10 }).await.expect("the lease exists");
    let mut applied = lines(server.stop().await.folder.path());
    applied.retain(|line| line["event"] == "applied");
    let expected = json!([{"revision": 2, "replayed": true}, {"revision": 4, "replayed": null}]);
    assert!(matches_pattern(&json!(applied), &expected), "{applied:#?}");
}

#[tokio::test]
async fn a_full_disk_leaves_a_counted_gap() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let test = "a_full_disk_leaves_a_counted_gap";
    let Some(disk) = SmallDisk::mount(test, &launch.folder.path().join("disk"), 16) else { return };
    launch.more_flags.push("--audit-log=disk/audit.log".to_owned());
    let mut server = Server::launch(launch).await;
    disk.fill();
    until("lines are dropped", async || {
        write_long_line(&server).await;
        server.metric("decklog_log_lines_dropped_total") > 1.0
    })
    .await;
    assert!(server.wait_for_log("cannot write the audit log").await);
    disk.free_space();
    expect(&disk.path, json!({"event": "gap"})).await;
    let last = write_long_line(&server).await;
    let _launch = server.stop().await;
    let lines = lines(&disk.path);
    let (lost, kept) =
        (lines.iter().filter_map(|line| line["lines"].as_i64()).sum::<i64>(), revisions(&lines));
    assert_eq!((lost + kept.len() as i64, kept.last()), (last - 1, Some(&last)));
}

#[tokio::test]
async fn lines_are_buffered_while_the_directory_is_missing() {
    let launch = Launch::new(decklog_program(), &["--audit-log=logs/audit.log"]);
    let dir = launch.folder.path().join("logs");
    fs::create_dir(&dir).expect("the folder is new");
    let mut server = Server::launch(launch).await;
    expect(&dir, json!({"event": "start"})).await;
    fs::remove_dir_all(&dir).expect("the folder exists");
    write(&server, "a").await;
    assert!(server.wait_for_log("cannot write the audit log").await);
    fs::create_dir(&dir).expect("the folder is missing");
    until("the file is back", async || dir.join("audit.log").exists()).await;
    expect(&dir, json!({"revision": 2})).await;
}

#[tokio::test]
async fn failing_output_is_reported_in_metrics_and_at_shutdown() {
    let launch = Launch::new(decklog_program(), &["--audit-log=logs/audit.log"]);
    let dir = launch.folder.path().join("logs");
    fs::create_dir(&dir).expect("the folder is new");
    let server = Server::launch(launch).await;
    let gauge_is = async |value| {
        until("the gauge has changed", async || server.metric("decklog_audit_log_failing") == value).await;
    };
    expect(&dir, json!({"event": "start"})).await;
    fs::remove_dir_all(&dir).expect("the folder exists");
    write(&server, "kept").await;
    gauge_is(1.0).await;
    fs::create_dir(&dir).expect("the folder is missing");
    gauge_is(0.0).await;
    fs::remove_dir_all(&dir).expect("the folder exists");
    for key in ["a", "b", "c"] {
        write(&server, key).await;
    }
    let log = server.stop().await.log();
    // Four audit lines are dropped: three for the writes, and one for the shutdown.
    let is_report =
        |line: &str| line.contains("dropping the last audit log lines") && line.contains(r#""lines":4"#);
    assert!(log.lines().any(is_report), "{log}");
}

#[tokio::test]
async fn rotated_files_are_private_and_complete() {
    let rotation = ["--enable-log-rotation", r#"--log-rotation-config-json={"maxsize":1}"#];
    let launch = Launch::new(decklog_program(), &[AUDIT_FLAG, rotation[0], rotation[1]]);
    let path = launch.folder.path().join("audit.log");
    // Replaces the audit log with an empty file, as logrotate does with `create 644`.
    let create = || {
        fs::write(path.with_extension("new"), "").expect("the folder exists");
        fs::set_permissions(path.with_extension("new"), Permissions::from_mode(0o644)).expect("it exists");
        fs::rename(path.with_extension("new"), &path).expect("it exists");
    };
    create();
    let server = Server::launch(launch).await;
    write(&server, "first").await;
    expect(server.launch.folder.path(), json!({"revision": 2})).await;
    fs::hard_link(&path, path.with_extension("log.1")).expect("the file exists");
    create();
    for _ in 0..3 {
        write_long_line(&server).await;
    }
    let launch = server.stop().await;
    let files = fs::read_dir(launch.folder.path()).expect("it exists").map(|file| file.expect("a file"));
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with("audit"));
    let files: Vec<_> = files.map(|file| file.path()).collect();
    assert_eq!(files.iter().map(|file| mode(file)).collect::<Vec<_>>(), [0o600; 4], "{files:?}");
    let all: Vec<_> = files.iter().flat_map(|file| parse(&fs::read(file).expect("it exists"))).collect();
    assert_eq!(revisions(&all), [2, 3, 4, 5]);
}

#[tokio::test]
async fn a_dash_means_the_standard_output() {
    let server = Server::start(decklog_program(), &["--audit-log=-", "--log-outputs=other"]).await;
    write(&server, "a").await;
    assert_eq!(revisions(&parse(server.stop().await.log().as_bytes())), [2]);
}

#[test]
fn invalid_settings_are_refused_in_one_line() {
    for (flags, cause) in [
        ("--audit-log=none/audit.log", "cannot open the --audit-log file none/audit.log: No such file"),
        ("--audit-log=.", "cannot open the --audit-log file .: Is a directory"),
        ("--audit-log=true", "it must be a file path"),
        ("--audit-log-reads", "it requires --audit-log"),
        ("--audit-log=./same --log-outputs=same", "--log-outputs already uses this file"),
        ("--enable-log-rotation --log-rotation-config-json={maxsize:1}", "it must be JSON such as"),
        (
            r#"--enable-log-rotation --log-rotation-config-json={"maxage":"7"}"#,
            "maxage must be a non-negative whole number",
        ),
        ("--enable-distributed-tracing --distributed-tracing-sampling-rate=1000001", "at most 1000000"),
        ("--enable-distributed-tracing --distributed-tracing-address=localhost", "a host and a port"),
        ("--enable-distributed-tracing --distributed-tracing-address=https://localhost:1", "without TLS"),
    ] {
        let launch = Launch::new(decklog_program(), &["--log-level=error"]);
        let mut command = Command::new(decklog_program());
        command.args(launch.args()).args(flags.split(' ')).current_dir(launch.folder.path());
        let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the process ends");
        let text = output.stderr_text();
        assert!(
            output.code == Some(1) && text.lines().count() == 1 && text.contains(cause),
            "{flags}: {text}"
        );
        assert_eq!(fs::read_dir(launch.folder.path()).expect("it exists").count(), 0, "{flags}");
    }
}
