//! Tests `decklog open`, which serves a temporary copy of a snapshot or backup, and `decklog restore --into` and
//! `--to-manifests` from a snapshot file.

mod access;
mod cleanup;
mod manifests;
mod packed;
mod sources;
mod undo;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use decklog::internal::wire::etcdserverpb::LeaseGrantRequest;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::support::captured::{CapturedProcess, Output};
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// The working directory of a test's commands, which is also their `$TMPDIR`.
struct Sandbox(TempDir);

/// A running `decklog open`.
struct OpenCopy {
    process: CapturedProcess,
    banner: String,
    endpoint: String,
}

impl Sandbox {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary folder"))
    }

    /// Creates a sandbox with the snapshot file `saved`, in which the key `a` has the value `1`.
    async fn with_snapshot() -> Self {
        let (sandbox, server) = (Self::new(), Server::start(decklog_program(), &[]).await);
        sandbox.ctl(&server.launch.client_url(), "put a 1; snapshot save saved");
        sandbox
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Builds a Decklog command from space-separated arguments. The argument `decklog` is replaced with the path of the
    /// binary under test.
    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(decklog_program());
        let words =
            words.split(' ').map(|word| if word == "decklog" { decklog_program() } else { Path::new(word) });
        command.args(words).current_dir(&self.0).env("TMPDIR", self.0.path());
        command
    }

    fn run(&self, words: &str) -> String {
        succeeds(&mut self.command(words)).stdout_text()
    }

    /// Runs semicolon-separated `decklog ctl` commands, and returns their combined output.
    fn ctl(&self, endpoint: &str, commands: &str) -> String {
        let run = |words| self.run(&format!("ctl --endpoints={endpoint} --command-timeout=60s {words}"));
        commands.split("; ").map(run).collect()
    }

    fn open(&self, words: &str) -> OpenCopy {
        let process = CapturedProcess::spawn(&mut self.command(&format!("open {words}")));
        let banner = String::from_utf8(process.wait_for_lines(4, LIMIT).expect("it serves")).expect("text");
        let (_, endpoint) = banner.trim().split_once("export ETCDCTL_ENDPOINTS=").expect("an endpoint");
        OpenCopy { process, endpoint: endpoint.to_owned(), banner }
    }

    fn copy_dirs(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.0).expect("listed").map(|entry| entry.expect("listed").path());
        paths
            .filter(|path| {
                path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"decklog-"))
            })
            .collect()
    }
}

impl OpenCopy {
    fn channel(&self) -> Channel {
        Endpoint::from_shared(self.endpoint.clone()).expect("a valid address").connect_lazy()
    }
}

fn output(command: &mut Command) -> Output {
    CapturedProcess::run(command, "", LIMIT).expect("the command ends")
}

fn succeeds(command: &mut Command) -> Output {
    let output = output(command);
    assert_eq!(output.code, Some(0), "{command:?}: {}", output.stderr_text());
    output
}

/// Checks that the command exits with code 1 and prints one line on stderr, which contains `reason`.
fn assert_refused(command: &mut Command, reason: &str) {
    let output = output(command);
    let stderr = output.stderr_text();
    assert!(
        output.code == Some(1) && stderr.lines().count() == 1 && stderr.contains(reason),
        "{command:?}: {stderr}"
    );
}

async fn grant_lease(channel: &Channel, id: i64, ttl: i64) {
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl }).await.expect("granted");
}
