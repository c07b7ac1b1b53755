//! Tests the data directory's name, mode, lock and format, and that foreign contents are left untouched.

mod expected_data;
mod layout;
mod location;
mod permissions;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use super::{LIMIT, assert_refused, list_names, run_in};
use crate::support::captured::CapturedProcess;
use crate::support::directories::file_content;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

const READY: &str = "ready to serve client requests";

/// Returns the flags for a member named `two` on the ports of `launch`, without `--data-dir`.
fn flags(launch: &Launch) -> [String; 6] {
    let (client, peer) = (launch.client_url(), format!("http://127.0.0.1:{}", launch.peer_port));
    [
        "--name=two".to_owned(),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=two={peer}"),
    ]
}

/// Returns the relative path and contents of everything under `dir`.
fn content(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    for name in list_names(dir) {
        let path = dir.join(&name);
        if path.is_dir() {
            found.push((name.clone(), Vec::new()));
            found.extend(content(&path).into_iter().map(|(below, bytes)| (format!("{name}/{below}"), bytes)));
        } else {
            found.push((name, file_content(&path)));
        }
    }
    found
}

#[test]
fn default_directory_is_named_and_private() {
    let launch = Launch::new(decklog_program(), &[]);
    let dir = launch.folder.path();
    let mut command = Command::new(decklog_program());
    let running = CapturedProcess::spawn(command.args(flags(&launch)).current_dir(dir));
    running.wait_for_stderr(READY, LIMIT).expect("the server starts");
    running.signal("TERM");
    assert_eq!(running.end(LIMIT).expect("the server stops").code, Some(0));
    assert_eq!(list_names(dir), ["two.decklog"]);
    let mode = fs::metadata(dir.join("two.decklog")).expect("the directory exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[tokio::test]
async fn a_second_process_is_refused() {
    let first = Server::start(decklog_program(), &[]).await;
    let data = first.launch.data_dir();
    let before = content(&data.join("member/wal"));
    let other = Launch::new(decklog_program(), &[]);
    let data_dir = format!("--data-dir={}", data.display());
    let mut args: Vec<String> = flags(&other).to_vec();
    args.push(data_dir);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let line = format!(
        "the data directory {} is in use by another process; stop that process or choose another --data-dir",
        data.display()
    );
    assert_refused(&run_in(other.folder.path(), decklog_program(), &args, &[]), &line);
    assert_eq!(content(&data.join("member/wal")), before);
    assert_eq!(list_names(other.folder.path()), Vec::<String>::new());
    first.stop().await;
}

#[tokio::test]
async fn a_port_in_use_prevents_any_write() {
    let first = Server::start(decklog_program(), &[]).await;
    let other = Launch { client_port: first.launch.client_port, ..Launch::new(decklog_program(), &[]) };
    let args = flags(&other);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let line = format!(
        "cannot listen on 127.0.0.1:{}: Address already in use (os error 98); stop the process that uses it, or choose other \
         addresses for the --listen flags",
        other.client_port
    );
    assert_refused(&run_in(other.folder.path(), decklog_program(), &args, &[]), &line);
    assert_eq!(list_names(other.folder.path()), Vec::<String>::new());
    first.stop().await;
}

/// Starts Decklog on the data directory `dir`, and checks that it fails with `line` and changes nothing.
fn assert_refused_unchanged(dir: &Path, line: &str) {
    let launch = Launch::new(decklog_program(), &[]);
    let before = content(dir);
    let mut args = flags(&launch).to_vec();
    args.push(format!("--data-dir={}", dir.display()));
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    assert_refused(&run_in(launch.folder.path(), decklog_program(), &args, &[]), line);
    assert!(content(dir) == before, "{} was changed", dir.display());
}

#[tokio::test]
async fn etcd_data_is_refused() {
    let Some(etcd) = peer_or_skip("etcd_data_is_refused", "etcd") else { return };
    let launch = Server::start(&etcd, &["--unsafe-no-fsync"]).await.stop().await;
    let data = launch.data_dir();
    let line = format!(
        "the data directory {} holds data of etcd; start with --take-over to convert it, or choose another --data-dir",
        data.display()
    );
    assert_refused_unchanged(&data, &line);
}

#[tokio::test]
async fn newer_formats_fail_and_older_ones_upgrade() {
    let launch = Server::start(decklog_program(), &[]).await.stop().await;
    let (data, identity) = (launch.data_dir(), launch.data_dir().join("member/decklog.json"));
    let text = fs::read_to_string(&identity).expect("decklog.json exists");
    let current: serde_json::Value = serde_json::from_str(&text).expect("decklog.json is JSON");
    let format = current["format"].as_u64().expect("the format is a number");
    let mut newer = current.clone();
    // A directory is raised to the newest format once it holds data that older releases cannot read.
    let newest = format + u64::from(decklog::internal::version::RELEASE);
    newer["format"] = (newest + 1).into();
    fs::write(&identity, newer.to_string()).expect("decklog.json can be written");
    let path = identity.display();
    let line = format!(
        "{path} has format {}, but this version reads only formats 3 to {newest}: use the version of Decklog that wrote \
         it",
        newest + 1
    );
    assert_refused_unchanged(&data, &line);
    fs::write(&identity, "{}").expect("decklog.json can be written");
    let remedy = "in a cluster, replace the member. For a single member, salvage the data with \
                  decklog rescue DIR FILE; to restore a snapshot instead, see docs/restore.md";
    assert_refused_unchanged(&data, &format!("{path} is damaged: it specifies no format; {remedy}"));
    // The server upgrades the older format, so that older versions refuse what this one writes.
    let mut older = current;
    older["format"] = (format - 1).into();
    fs::write(&identity, older.to_string()).expect("decklog.json can be written");
    let _launch = Server::launch(launch).await.stop().await;
    assert_eq!(fs::read_to_string(&identity).expect("decklog.json exists"), text);
}

#[test]
fn a_file_as_data_dir_is_refused() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("file");
    fs::write(&file, "").expect("the file can be written");
    let launch = Launch::new(decklog_program(), &[]);
    for (path, why) in [
        (file.clone(), "Not a directory (os error 20)"),
        (file.join("below"), "Not a directory (os error 20)"),
    ] {
        let mut args = flags(&launch).to_vec();
        args.push(format!("--data-dir={}", path.display()));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let output = run_in(dir.path(), decklog_program(), &args, &[]);
        assert_refused(&output, &format!("cannot use the data directory {}: {why}", path.display()));
    }
}
