//! Tests of the commands that show values and Kubernetes objects: `backup changes --diff` and `ctl get -w yaml`. They use
//! values that no API server would write. `kubernetes` has the tests with a real one.

mod bad_input;
#[path = "../support/objects.rs"]
mod values;

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::backup::{Backup, CommandResult, now, put};
use crate::etcdctl::terminal::Terminal;
use crate::follow::{Follower, empty_target};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;
use values::{entry, field, manager, stored};

const CONFIG_MAP: &str = "/registry/configmaps/shop/a";

async fn ctl(backup: &Backup, server: &Server, args: &[&str]) -> CommandResult {
    backup.run(&[&["ctl", "--endpoints", &server.launch.client_url()], args].concat()).await
}

async fn changes(backup: &Backup, flags: &[&str]) -> CommandResult {
    backup.run(&[&["backup", "changes", "URL"], flags].concat()).await
}

/// Returns the output of a successful `backup changes` without the times.
async fn lines(backup: &Backup, flags: &[&str]) -> String {
    let result = changes(backup, flags).await;
    let lines = result.succeeds_with(&[]).text.split_inclusive('\n');
    lines.map(|line| line.split_once("  revision ").map_or(line, |(_, rest)| rest)).collect()
}

async fn json_lines(backup: &Backup, flags: &[&str]) -> Vec<Value> {
    let result = changes(backup, &[flags, &["-w", "json"]].concat()).await;
    let lines = result
        .succeeds_with(&[])
        .text
        .lines()
        .filter(|line| !line.starts_with("Counted in timeline 1 from "));
    lines.map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Returns the directories of the complete full backups, oldest first.
fn full_backups(backup: &Backup) -> Vec<PathBuf> {
    let entries = fs::read_dir(backup.path("timeline-1/base")).into_iter().flatten().flatten();
    let mut directories: Vec<_> =
        entries.map(|entry| entry.path()).filter(|path| path.join("manifest").exists()).collect();
    directories.sort();
    directories
}

/// Runs a follower until the backup has this many full backups, and then until it has saved a put.
async fn follow(backup: &Backup, server: &Server, count: usize, (key, value): (&'static str, &'static str)) {
    let follower = Follower::start(backup, &server.launch.client_url(), &[]).await;
    until("the full backup is complete", async || full_backups(backup).len() >= count).await;
    put(server, key, value).await;
    follower.stop().await;
}

#[tokio::test]
async fn diffs_show_what_changed_in_a_namespace_and_who_changed_it() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let config_map = |host, managers: &[Vec<u8>]| {
        stored("ConfigMap", managers, &[entry(2, "host", host), entry(2, "port", "1")])
    };
    let (helm, argo) = (manager("helm", 1), manager("argo\x1b", 2));
    put(&server, "/custom/ranges/servicenodeports", "").await;
    put(&server, CONFIG_MAP, config_map("primary", std::slice::from_ref(&helm))).await;
    put(&server, "/custom/namespaces/shop", stored("Namespace", &[], &[])).await;
    put(&server, CONFIG_MAP, config_map("staging", &[helm, argo])).await;
    put(&server, CONFIG_MAP, config_map("staging", &[manager("helm", 3), manager("flux", 3)])).await;
    for other in [
        "/registry/events/shop/a",
        "/registry/leases/shop/a",
        "/registry/pods/shop2/a",
        "/registry/minions/shop",
    ] {
        put(&server, other, "other").await;
    }
    put(&server, "/custom/namespaces/shop", stored("Namespace", &[field(9, [8, 60])], &[])).await;
    server.stop().await;

    let expected = "3  created  /registry/configmaps/shop/a  by helm\n4  created  /custom/namespaces/shop\n\
                    5  changed  /registry/configmaps/shop/a  by argo\\u{1b}\n6  changed  /registry/configmaps/shop/a\n\
                    11  deletion began  /custom/namespaces/shop\n";
    assert_eq!(lines(&backup, &["--namespace=shop"]).await, expected);
    let all = json_lines(&backup, &["--namespace=shop", "--diff"]).await;
    assert_eq!(all[2]["diff"], json!([" data:", "-  host: primary", "+  host: staging"]));
    assert_eq!(all[3]["diff"], json!([]));
    assert_eq!(
        all[4]["diff"],
        json!([" metadata:", "   ...", "+  deletionTimestamp: \"1970-01-01T00:01:00Z\""])
    );
    let time = all[2]["time"].as_str().expect("a time");
    assert_eq!(
        json_lines(&backup, &["--namespace=shop", "--diff", "--since", time, "--until", time]).await,
        all[2..3]
    );
    changes(&backup, &["--since=1m ago", "--until=2m ago"]).await.fails_with(&["earlier than --since"]);

    // Without the new flags, nothing is decoded.
    let plain = json_lines(&backup, &[]).await.pop().expect("a change");
    let fields: Vec<_> = plain.as_object().expect("a map").keys().collect();
    assert_eq!(fields, ["key", "key_base64", "kind", "revision", "time", "time_is_sure", "timeline"]);
    assert_eq!(plain["kind"], "changed");

    let top = json_lines(&backup, &["--summary"]).await.remove(0);
    assert_eq!((&top["key"], &top["writes"]), (&json!(CONFIG_MAP), &json!(3)));
    assert_eq!(top["writers"], json!(["argo\x1b", "helm"]));
    changes(&backup, &["--summary"]).await.succeeds_with(&[
        "Most writes:",
        "Most bytes:",
        "shop/a  by argo\\u{1b}, helm\n",
    ]);
}

#[tokio::test]
async fn a_damaged_full_backup_does_not_silently_hide_a_custom_prefix() {
    let Some(etcd) = peer_or_skip("a_damaged_full_backup_does_not_silently_hide_a_custom_prefix", "etcd")
    else {
        return;
    };
    let (backup, server) = (empty_target(), Server::start(&etcd, &[]).await);
    put(&server, "/custom/ranges/servicenodeports", "").await;
    follow(&backup, &server, 1, ("/custom/pods/shop/a", "")).await;
    changes(&backup, &["--namespace=shop"]).await.succeeds_with(&["created  /custom/pods/shop/a"]);
    let part = full_backups(&backup)[0].join("000000");
    fs::write(&part, "damaged").expect("written");
    changes(&backup, &["--namespace=shop"]).await.fails_with(&["000000 is damaged"]);
    fs::remove_file(&part).expect("removed");
    changes(&backup, &["--namespace=shop"]).await.fails_with(&["000000 is missing"]);
}

/// A follower that was stopped can only record when it received the missed changes.
#[tokio::test]
async fn until_includes_changes_that_were_saved_late() {
    let Some(etcd) = peer_or_skip("until_includes_changes_that_were_saved_late", "etcd") else { return };
    let (backup, server) = (empty_target(), Server::start(&etcd, &[]).await);
    follow(&backup, &server, 1, ("early", "")).await;
    let since = now();
    put(&server, "missed", "").await;
    let until = now();
    follow(&backup, &server, 1, ("late", "")).await;
    changes(&backup, &["--since", &since, "--until", &until])
        .await
        .succeeds_with(&["(unsure)  revision 3  created  missed"]);
}

#[tokio::test]
async fn plain_values_have_diffs_with_colour_on_a_terminal() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let text = |last| format!("section:\n  a\n  b\n  c\n  d\n  {last}");
    for (key, value) in [
        ("json", r#"{"ttl":30,"pg":{"max":1,"ssl":"on"}}"#),
        ("json", r#"{"ttl":30,"pg":{"max":2,"ssl":"on"}}"#),
    ] {
        put(&server, key, value).await;
    }
    put(&server, "json", r#"{"ttl": 30,"pg":{"max":2,"ssl":"on"}}"#).await;
    put(&server, "text", text("old")).await;
    put(&server, "text", text("\x1b[2J")).await;
    put(&server, "list", r#"[{"name":"debug","on":false},{"name":"tls","on":true}]"#).await;
    put(&server, "list", r#"[{"name":"tls","on":false},{"name":"debug","on":true}]"#).await;
    put(&server, "list", r#"[{"name":"tls","on":false},{"name":"debug","on":false}]"#).await;
    put(&server, "bytes", vec![0, 255]).await;
    ctl(&backup, &server, &["get", "bytes", "k", "-w", "yaml"])
        .await
        .succeeds_with(&["key: bytes\nvalue_base64: AP8=\n---\nkey: json\nvalue: "]);
    ctl(&backup, &server, &["put", "new", "1", "-w", "yaml"])
        .await
        .fails_with(&["unsupported output format"]);
    ctl(&backup, &server, &["del", "bytes"]).await.succeeds_with(&[]);
    server.stop().await;

    let output = lines(&backup, &["--diff"]).await;
    for expected in [
        "3  changed  json\n   pg:\n  -  max: 1\n  +  max: 2\n",
        "4  changed  json\n  -{\"ttl\":30,",
        "6  changed  text\n   section:\n   ...\n     b\n     c\n     d\n  -  old\n  +  \\u{1b}[2J\n",
        "8  changed  list\n  +- name: tls\n  +  \"on\": false\n   - name: debug\n  -  \"on\": false\n  -- name: tls\n     \"on\": true\n",
        "9  changed  list\n   - name: debug\n  -  \"on\": true\n  +  \"on\": false\n",
        "11  deleted  bytes\n  -base64: AP8=\n",
    ] {
        assert!(output.contains(expected) && !output.contains('\x1b'), "{expected}: {output}");
    }
    let Terminal { mut keyboard, device } = Terminal::open();
    let mut command = Command::new(decklog_program());
    command
        .args(["backup", "changes", &backup.url, "--diff", "--prefix=json"])
        .env_clear()
        .env("TERM", "xterm");
    command.stdout(device.try_clone().expect("a second handle")).stderr(device).status().expect("it runs");
    drop(command);
    let mut screen = Vec::new();
    keyboard.read_to_end(&mut screen).expect_err("a closed terminal ends with an error");
    let screen = String::from_utf8_lossy(&screen);
    assert!(screen.contains("\x1b[31m-  max: 1") && screen.contains("reading segment"), "{screen:?}");
}

#[tokio::test]
async fn diffs_hide_the_values_of_secrets() {
    const KEY: &str = "/registry/secrets/shop/a";
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let secret = |password: &str| {
        let data = [entry(2, "password", password), entry(2, "user", "same"), field(900, password)];
        stored(
            "Secret",
            &[entry(12, "last-applied", password)],
            &data[..if password == "hunter3" { 3 } else { 2 }],
        )
    };
    let as_json = r#"{"kind":"Secret","apiVersion":"v1","metadata":{},"data":{"password":"aHVudGVy"}}"#;
    put(&server, KEY, secret("hunter1")).await;
    put(&server, KEY, secret("hunter2")).await;
    put(&server, KEY, secret("hunter3")).await;
    put(&server, KEY, secret("hunter4")[..70].to_vec()).await;
    put(&server, KEY, "apiVersion: v1\ndata:\n  password: aHVudGVy\n").await;
    put(&server, KEY, as_json).await;
    put(&server, KEY, as_json[..as_json.len() - 1].to_owned()).await;
    put(&server, "/moved/a", as_json).await;
    ctl(&backup, &server, &["del", "/moved/a"]).await.succeeds_with(&[]);
    server.stop().await;

    let changed = "3  changed  /registry/secrets/shop/a\n   data:\n  -  password: (old value hidden)\n  +  password: (new value hidden)\n   \
                   metadata:\n     annotations:\n  -    last-applied: (old value hidden)\n";
    changes(&backup, &["--diff"]).await.fails_with(&[changed]);
    for format in ["simple", "json"] {
        let text = changes(&backup, &["--diff", "-w", format]).await.text;
        assert!(["hunter", "aHVudGVy", "base64:"].iter().all(|secret| !text.contains(secret)), "{text}");
    }
    changes(&backup, &["--diff", "--show-secrets"])
        .await
        .fails_with(&["+  password: aHVudGVyMg==", "+    last-applied: hunter2"]);
}

/// A follower that was stopped during a compaction leaves a gap, and continues with a new full backup.
#[tokio::test]
async fn previous_values_come_from_the_full_backups_of_etcd() {
    let Some(etcd) = peer_or_skip("previous_values_come_from_the_full_backups_of_etcd", "etcd") else {
        return;
    };
    let (backup, server) = (empty_target(), Server::start(&etcd, &[]).await);
    put(&server, "key", "in the first full backup").await;
    follow(&backup, &server, 1, ("key", "before the gap")).await;
    put(&server, "key", "lost").await;
    let revision = put(&server, "key", "in the gap").await.to_string();
    ctl(&backup, &server, &["compaction", &revision]).await.succeeds_with(&[]);
    follow(&backup, &server, 2, ("key", "after the gap")).await;

    let first =
        "3  changed  key\n  -in the first full backup\n  +before the gap\nGAP: changes may be missing here\n";
    assert_eq!(
        lines(&backup, &["--diff"]).await,
        format!("{first}6  changed  key\n  -in the gap\n  +after the gap\n")
    );
    fs::remove_dir_all(&full_backups(&backup)[1]).expect("removed");
    let unknown = "6  changed  key\n  (the previous value is not in the backup)\n";
    assert_eq!(lines(&backup, &["--diff"]).await, format!("{first}{unknown}"));
}
