//! Tests sending and receiving a snapshot through stdout and stdin, as needed for a container without a shell.

use std::fs::{self, File};
use std::process::Command;

use crate::support::server::{Server, decklog_program};

#[tokio::test]
async fn only_complete_snapshots_pass_through_pipes() {
    let server = Server::start(decklog_program(), &[]).await;
    let save = || {
        let mut command = Command::new(decklog_program());
        // The Helm chart's pods set these variables.
        command.env("DECKLOG_FLAGS_OVERRIDE", "true").env("ETCDCTL_ENDPOINTS", "unix://absent");
        command.args(["ctl", "snapshot", "save", "/dev/stdout", "--endpoints", &server.launch.client_url()]);
        command
    };
    let saved = save().output().expect("it runs");
    assert!(saved.status.success(), "{}", String::from_utf8_lossy(&saved.stderr));
    let full = File::options().write(true).open("/dev/full").expect("a full device");
    assert_eq!(save().stdout(full).output().expect("it runs").status.code(), Some(5));

    let dir = tempfile::tempdir().expect("a folder");
    let (sent, received) = (dir.path().join("sent"), dir.path().join("received"));
    let receives = |bytes: &[u8]| {
        fs::write(&sent, bytes).expect("written");
        let mut command = Command::new(decklog_program());
        command.args(["snapshot", "receive"]).arg(&received).stdin(File::open(&sent).expect("it exists"));
        command.output().expect("it runs").status.success()
    };
    assert!(!receives(&saved.stdout[..saved.stdout.len() - 32]) && !receives(b""));
    assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), 1);
    assert!(receives(&saved.stdout));
    assert_eq!(fs::read(&received).expect("it exists"), saved.stdout);
}
