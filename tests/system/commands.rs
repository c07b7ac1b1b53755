//! Tests that Decklog's own commands are consistent: they share flags, duration syntax and JSON output, and they
//! explain mistakes.

mod help;
mod input;
mod page;

use std::fs;

use serde_json::{Value, json};

use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;
use crate::targets::expect;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs a command with `-w json`, checks its exit code, and parses each line of its stdout as JSON.
fn json_reports(server: &Server, args: &str, code: i32) -> Vec<Value> {
    let text = expect(server, &format!("{args} -w json"), code, "");
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{args}: {text}"))).collect()
}

fn json_report(server: &Server, args: &str, code: i32) -> Value {
    let [only] = <[Value; 1]>::try_from(json_reports(server, args, code)).expect("one object");
    only
}

#[tokio::test]
async fn mistakes_get_a_helpful_message() {
    let server = Server::start(decklog_program(), &[]).await;
    for (args, code, expected) in [
        ("help", 0, "decklog backup "),
        ("help backup list", 0, "Usage: decklog backup list"),
        ("help ctl put -- a", 0, "Write a key"),
        ("help nothing", 1, "run decklog help for a list"),
        ("version", 0, VERSION),
        ("-v", 0, VERSION),
        ("--port 1", 1, "did you mean --listen-client-urls?"),
        ("--backup b", 1, "did you mean --backup-to?"),
        ("--backup-to=backup@nas:/srv/b", 1, "looks like a remote location"),
        ("--backup-to=arn:aws:s3:::b", 1, "looks like a remote location"),
        ("bakup list", 1, "did you mean decklog backup?"),
        ("put a b", 1, "did you mean decklog ctl put?"),
        ("--name=a du", 1, "put the command first"),
        ("--auto-compaction-retention 7d", 1, "7d is 168h"),
        ("du --command-timeout 5x", 2, "use a number of seconds, or a duration"),
        ("ctl get a --command-timeout 5", 1, "missing unit"),
        ("snapshot save file", 0, "saved"),
        ("restore --from file", 1, "decklog snapshot restore"),
        ("import file", 1, "decklog snapshot restore"),
        ("--name=a --backup-to=b --backup-key-file=none", 1, "startup stopped: cannot use the backup"),
    ] {
        expect(&server, args, code, expected);
    }
    assert_eq!(server.metric("etcd_mvcc_put_total"), 0.0);
    assert_eq!(expect(&server, "ctl endpoint status -w fields", 0, "").matches("RaftTerm").count(), 1);
    let launch = server.stop().await;
    let names_both = |line: &str| line.contains(VERSION) && line.contains(&launch.peer_url());
    assert!(launch.log().lines().any(names_both), "{}", launch.log());
}

#[tokio::test]
async fn one_set_of_flags_serves_all_commands() {
    let launch = Launch::new(decklog_program(), &["--initial-root-password-file=right", "--bcrypt-cost=4"]);
    for name in ["right", "wrong"] {
        fs::write(launch.folder.path().join(name), name).expect("written");
    }
    let server = Server::launch(launch).await;
    let flags = "--password-file=right --dial-timeout=60 --command-timeout=1d --insecure-transport";
    for args in [
        "du",
        "top",
        "move finish",
        "resize --clear --timeout=60",
        "snapshot save file",
        "bench login --clients=1 --total=1 --warm-up=0s --seconds=1m",
        "bench kube --nodes=3 --objects=3 --warm-up=0s --seconds=2s --event-ttl=1h",
    ] {
        expect(&server, &format!("{args} {flags}"), 0, "");
        expect(&server, &format!("ETCDCTL_PASSWORD_FILE=wrong {args}"), 1, "authentication failed");
    }
    expect(&server, &format!("health --timeout=1m {flags}"), 0, "is healthy");
    for flag_overrides_variable in [
        "ETCDCTL_PASSWORD=wrong ctl get a --password-file=right",
        "ETCDCTL_PASSWORD_FILE=wrong du --user=root:right",
        "ETCDCTL_USER=ann ETCDCTL_PASSWORD=wrong du --user=root:right",
    ] {
        expect(&server, flag_overrides_variable, 0, "");
    }
    expect(&server, "ETCDCTL_PASSWORD=wrong ETCDCTL_PASSWORD_FILE=right du", 1, "remove one of them");
}

#[tokio::test]
async fn reports_about_a_server_have_json() {
    let server = Server::start(decklog_program(), &[]).await;
    expect(&server, "ctl put /a/\"ü\"/b c", 0, "OK");
    let space = json_report(&server, "du /a/", 0);
    assert_eq!([&space["children"][0]["prefix"], &space["total"]["keys"]], [&json!("/a/\"ü\"/"), &json!(1)]);
    assert_eq!(json_report(&server, "top", 0)["endpoint"], server.launch.client_url());
    let both = format!("health --endpoints=unix:///none,{}", server.launch.client_url());
    let health: Vec<_> = json_reports(&server, &both, 1).iter().map(|line| line["health"].clone()).collect();
    assert_eq!(health, [false, true]);
    let status = json_report(&server, "move status", 1);
    assert_eq!([&status["ok"], &status["members"][0]["role"]], [&json!(false), &json!("leader")]);
    assert!(status["obstacles"][0].to_string().contains("fewer than three voters"), "{status}");
    assert_eq!(json_report(&server, "bench fill --keys=3", 0)["case"], "fill");
    assert_eq!(json_report(&server, "version", 0)["decklog"], VERSION);

    let (stopped, other) = (server.stop().await, Server::start(decklog_program(), &[]).await);
    let found = json_report(&other, &format!("inspect {}", stopped.data_dir().display()), 0);
    assert_eq!([&found["store"]["keys"], &found["member"]], [&json!(4), &status["members"][0]["id"]]);
    assert_eq!(json_report(&other, "inspect none", 1)["ok"], false);
}

#[tokio::test]
async fn reports_about_a_backup_have_json() {
    let server = Server::start(decklog_program(), &["--backup-to=backup"]).await;
    let dir = server.launch.folder.path().join("backup");
    until("the backup has a base", async || page::run(&format!("backup list {}", dir.display())).0 == 0)
        .await;
    expect(&server, "ctl put a b", 0, "OK");
    expect(&server, "ctl role add ann", 0, "created");
    until("the backup has both changes", async || {
        json_reports(&server, "backup changes backup", 0).len() == 2
    })
    .await;
    let changes = json_reports(&server, "backup changes backup", 0);
    assert_eq!(
        [&changes[0]["key_base64"], &changes[1]["kind"], &changes[1]["name"]],
        ["YQ==", "role written", "ann"]
    );
    let list = json_report(&server, "backup list backup", 0);
    assert_eq!(list["timelines"][0]["spans"][0]["to"]["revision"], changes[0]["revision"]);
    assert_eq!(json_report(&server, "backup verify backup", 0)["timelines"][0]["remarks"][0]["kind"], "ok");
    let plan = json_reports(&server, "restore --from=backup --dry-run", 0);
    assert_eq!(
        plan.iter().map(|line| &line["kind"]).collect::<Vec<_>>(),
        ["found", "point", "code", "result"]
    );
    assert_eq!(plan[0]["revision"], changes[0]["revision"]);
}

#[tokio::test]
async fn not_found_pages_suggest_flags_to_browsers() {
    let server = Server::start(decklog_program(), &[]).await;
    for (path, types, has_hint) in [
        ("/ui", "*/*", true),
        ("/", "text/html,*/*", true),
        ("/v2/keys", "text/html", true),
        ("/", "*/*", false),
    ] {
        let request = format!("GET {path} HTTP/1.0\r\nAccept: {types}\r\n\r\n");
        let response = crate::support::http_client::raw(server.launch.client_port, request.as_bytes())
            .expect("an answer");
        assert_eq!((response.status, response.body.contains("--enable-ui")), (404, has_hint), "{request}");
    }
}
