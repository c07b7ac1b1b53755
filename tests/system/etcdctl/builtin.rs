//! Tests the built-in etcdctl where etcdctl 3.5 cannot be the reference: features added up to 3.7, and Decklog's own
//! additions.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use decklog::internal::wire::etcdserverpb::RangeResponse;
use prost::Message;
use tempfile::TempDir;

use crate::support::captured::{CapturedProcess, Output};
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// Creates a symlink named `etcdctl` to the Decklog binary. Returns its temporary directory and its path.
pub fn etcdctl_symlink() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let link = dir.path().join("etcdctl");
    std::os::unix::fs::symlink(decklog_program(), &link).expect("a link");
    (dir, link)
}

pub fn command(args: &str) -> Command {
    let mut command = Command::new(decklog_program());
    command.arg("ctl").args(args.split_whitespace());
    command
}

pub fn run(args: &str) -> Output {
    CapturedProcess::run(&mut command(args), "", LIMIT).unwrap_or_else(|error| panic!("{args}: {error}"))
}

/// The output of a command that must succeed.
pub fn stdout(args: &str) -> String {
    let output = run(args);
    assert_eq!(output.code, Some(0), "{args}: {}", output.stderr_text());
    output.stdout_text()
}

/// Returns the etcdctl flags that connect to `server`, with timeouts long enough for a busy machine.
pub fn flags_for(server: &Server) -> String {
    format!("--endpoints={} --command-timeout=30s --dial-timeout=30s", server.launch.client_url())
}

#[test]
fn each_command_and_flag_exists() {
    let lines = include_str!("commands.txt").lines().skip(1);
    let lines: Vec<_> = lines.map(|line| line.split_once(':').expect("each line has a colon")).collect();
    let (_, global) = lines[0];
    for (name, flags) in lines.iter().filter(|(name, _)| *name != "help") {
        let help = stdout(&format!("{name} {global} {flags} --help"));
        assert!(help.contains(&format!("Usage: etcdctl {name}")), "{name}: {help}");
    }
    assert!(stdout("help lease grant").contains("Usage: etcdctl lease grant"));
    assert!(stdout("options").contains("--dial-timeout"));
    for shell in ["bash", "zsh", "fish", "powershell"] {
        assert!(stdout(&format!("completion {shell}")).contains("make-mirror"), "{shell}");
    }
    let set = run("set key value");
    assert!(set.code == Some(1) && set.stderr_text().contains("etcdctl put"), "{set:?}");
}

#[tokio::test]
async fn newer_flags_have_their_effect() {
    let server = Server::start(decklog_program(), &[]).await;
    let flags = flags_for(&server);
    for pair in ["a 1", "b 2", "c 3", "a 4"] {
        stdout(&format!("{flags} put {pair}"));
    }
    for (args, expected) in [
        ("get --from-key a --stream --limit=2 --print-value-only", "4\n2\n"),
        ("get --from-key a --min-mod-rev=4 --print-value-only", "4\n3\n"),
        ("get --from-key a --max-mod-rev=3 --print-value-only", "2\n"),
        ("get --from-key a --min-create-rev=3 --max-create-rev=3", "b\n2\n"),
        ("downgrade validate 3.6", "Downgrade validate success, cluster version 3.7\n"),
    ] {
        assert_eq!(stdout(&format!("{flags} {args}")), expected, "{args}");
    }
    assert_eq!(
        stdout(&format!("{flags} get a d --stream -w json")),
        stdout(&format!("{flags} get a d -w json"))
    );
    for (args, code, text) in [
        ("put key value --max-request-bytes=5", 1, "trying to send message larger than max (12 vs. 5)"),
        ("get a --max-recv-bytes=5", 1, "too large"),
        ("get a --min-mod-rev=4 --max-mod-rev=3", 4, "getMinModRev(=4) > getMaxModRev(=3)"),
        ("downgrade cancel", 1, "no inflight downgrade job"),
        ("get a --debug", 0, "/etcdserverpb.KV/Range"),
    ] {
        let output = run(&format!("{flags} {args}"));
        assert!(output.code == Some(code) && output.stderr_text().contains(text), "{args}: {output:?}");
    }
    let file = server.launch.folder.path().join("snapshot").display().to_string();
    assert_eq!(
        stdout(&format!("{flags} snapshot save {file}")),
        format!("Snapshot saved at {file}\nServer version 3.6.0\n")
    );
    assert!(
        stdout(&format!("{flags} -w json snapshot status {file}")).contains("\"revision\":5,\"totalKey\":3")
    );
    stdout(&format!("snapshot restore {file} --data-dir={file}.data"));
    assert!(PathBuf::from(format!("{file}.data")).is_dir());
}

/// Each output is several times as long as the part that is printed at once.
#[tokio::test]
async fn long_results_are_printed_completely() {
    let server = Server::start(decklog_program(), &[]).await;
    let (flags, value) = (flags_for(&server), "abc".repeat(3000));
    let keys: Vec<_> = (10..40).map(|number| format!("k{number}")).collect();
    let puts: String = keys.iter().map(|key| format!("put {key} {value}\n")).collect();
    let written =
        CapturedProcess::run(&mut command(&format!("{flags} txn")), &format!("\n{puts}\n\n"), LIMIT);
    assert_eq!(written.expect("it ends").code, Some(0));
    for get in ["get --prefix k", "get --prefix k --stream"].map(|get| format!("{flags} {get}")) {
        let lines: Vec<_> = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]).collect();
        assert_eq!(stdout(&get), lines.join("\n") + "\n");
        assert_eq!(stdout(&format!("{get} --hex")).matches(r"\x61\x62\x63").count(), 30 * 3000);
        for format in ["fields", "yaml"] {
            assert_eq!(stdout(&format!("{get} -w {format}")).matches(&value).count(), 30, "{format}");
        }
        let range = RangeResponse::decode(&run(&format!("{get} -w protobuf")).stdout[..]).expect("protobuf");
        assert_eq!((range.header.is_some(), range.kvs.len(), range.count), (true, 30, 30));
        let pair = |key: &String| {
            let [key, value] = [key, &value].map(|text| BASE64_STANDARD.encode(text));
            format!(r#"{{"key":"{key}","create_revision":2,"mod_revision":2,"version":1,"value":"{value}"}}"#)
        };
        let pairs = keys.iter().map(pair).collect::<Vec<_>>().join(",");
        let json = stdout(&format!("{get} -w json"));
        assert_eq!(json.split_once("},").expect("a header").1, format!("\"kvs\":[{pairs}],\"count\":30}}\n"));

        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let ended = command(&format!("{get} -w json")).stdout(writer).output().expect("it ends");
        assert_eq!((ended.status.code(), &ended.stderr[..]), (Some(0), &b""[..]));
    }
}

#[tokio::test]
async fn keys_and_values_may_have_any_bytes() {
    let server = Server::start(decklog_program(), &[]).await;
    let (flags, key) = (flags_for(&server), OsStr::from_bytes(b"k\xff\xfe"));
    let run = |command: &mut Command| CapturedProcess::run(command, "", LIMIT).expect("it ends").stdout;
    assert_eq!(run(command(&format!("{flags} put")).arg(key).arg(OsStr::from_bytes(b"\x80"))), b"OK\n");
    assert_eq!(run(command(&format!("{flags} get --prefix")).arg(key)), b"k\xff\xfe\n\x80\n");

    // A watch never ends by itself, so it must exit quietly when its stdout is a closed pipe.
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let watch =
        command(&format!("{flags} watch --prefix k --rev=1")).stdout(writer).stderr(Stdio::piped()).spawn();
    let ended = watch.and_then(|watch| watch.wait_with_output()).expect("it ends");
    assert_eq!((ended.status.code(), &ended.stderr[..]), (Some(0), &b""[..]));
}

#[tokio::test]
async fn an_interrupted_check_deletes_its_keys() {
    let server = Server::start(decklog_program(), &[]).await;
    let flags = flags_for(&server);
    let has_keys =
        || !stdout(&format!("{flags} get --prefix /etcdctl-check --keys-only --limit=1")).is_empty();
    for (subcommand, text) in [("perf", "Slowest request took"), ("datascale", "Start data scale check")] {
        let check =
            CapturedProcess::spawn(&mut command(&format!("{flags} check {subcommand} --auto-compact")));
        until("the check writes", async || has_keys()).await;
        check.signal("TERM");
        let printed = check.end(LIMIT).expect("the check ends").stdout_text();
        assert!(printed.contains(text) && printed.contains("Compacted with revision"), "{printed}");
        assert!(!has_keys());
    }
}

/// kubespray runs the v2 command `etcdctl backup` for etcd versions before 3.6.
#[test]
fn v2_backup_command_suggests_its_replacement() {
    let output = CapturedProcess::run(
        command("backup --data-dir a --backup-dir b").env("ETCDCTL_API", "2"),
        "",
        LIMIT,
    );
    let output = output.expect("it ends");
    assert!(output.code == Some(1) && output.stderr_text().contains("snapshot save"), "{output:?}");
}

#[tokio::test]
async fn a_slow_login_reports_its_timeout() {
    let server = Server::start(decklog_program(), &["--bcrypt-cost=14"]).await;
    stdout(&format!("{} user add root:secret", flags_for(&server)));
    stdout(&format!("{} auth enable", flags_for(&server)));
    let get = format!("{} --dial-timeout=200ms --user=root:secret get key", flags_for(&server));
    until("the login is late", async || run(&get).stderr_text().contains("--dial-timeout than 200ms")).await;
}
