//! Tests settings that the host does not allow: a read-only path, and an address that no interface has.

use std::process::Command;

use super::LIMIT;
use crate::support::captured::CapturedProcess;
use crate::support::peers::skip;
use crate::support::server::{Launch, decklog_program};

/// Sets up a network with only loopback and a read-only directory `closed`, as under `ProtectSystem=strict`, and then
/// runs its arguments.
const SCRIPT: &str =
    r#"ip link set lo up && mkdir -p closed && mount -t tmpfs -o ro tmpfs closed && exec "$@""#;

/// Starts a server in its own namespaces with each flag, and waits until it prints `text`.
fn assert_each_prints(test: &str, flags: &[&str], text: &str) {
    for flag in flags {
        let launch = Launch::new(decklog_program(), &[flag]);
        let in_namespaces = || {
            let mut command = Command::new("unshare");
            command.args(["--mount", "--net", "--map-root-user", "sh", "-c", SCRIPT, "sh"]);
            command.current_dir(launch.folder.path());
            command
        };
        let trial = CapturedProcess::run(in_namespaces().arg("true"), "", LIMIT).expect("the process ends");
        if trial.code != Some(0) {
            return skip(test, &format!("cannot prepare a namespace: {}", trial.stderr_text()));
        }
        let server = CapturedProcess::spawn(in_namespaces().arg(&launch.program).args(launch.args()));
        server.wait_for_stderr(text, LIMIT).unwrap_or_else(|fault| panic!("{flag}: {fault}"));
    }
}

#[test]
fn read_only_path_error_mentions_the_systemd_setting() {
    let flags = [
        "--data-dir=closed/data",
        "--wal-dir=closed",
        "--backup-to=./closed/backup",
        "--audit-log=closed/audit.log",
        "--log-outputs=closed/log",
    ];
    assert_each_prints("read_only_path_error_mentions_the_systemd_setting", &flags, "ReadWritePaths=");
}

#[test]
fn unassigned_address_is_not_reported_as_in_use() {
    let flags = ["--listen-client-urls=http://192.0.2.1:2379"];
    let text = "no network interface on this host has that address";
    assert_each_prints("unassigned_address_is_not_reported_as_in_use", &flags, text);
}
