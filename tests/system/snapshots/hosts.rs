//! Tests restores under conditions found on real hosts: interrupted, run as root for another user, or unable to resolve
//! `localhost`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::etcdctl::builtin;
use crate::support::bad_disk;
use crate::support::binaries::copy_executable;
use crate::support::captured::{CapturedProcess, Output};
use crate::support::libraries::library_or_skip;
use crate::support::peers::skip_on_this_machine;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

const SERVICE_UID: u32 = 61_234;
const LOGIN_UID: u32 = 1234;

/// Prepares a member without data. Its working directory contains the snapshot `saved`, which has one key.
async fn with_snapshot() -> Launch {
    let server = Server::start(decklog_program(), &[]).await;
    let (launch, at) = (Launch::new(decklog_program(), &[]), builtin::flags_for(&server));
    builtin::stdout(&format!("{at} put key value"));
    builtin::stdout(&format!("{at} snapshot save {}", launch.folder.path().join("saved").display()));
    launch
}

fn restore(launch: &Launch, words: &str) -> Command {
    let peer = launch.peer_url();
    let member = format!("--name=one --initial-cluster=one={peer} --initial-advertise-peer-urls={peer}");
    let mut command = Command::new(decklog_program());
    command.args(format!("snapshot restore {member} {words}").split(' ')).current_dir(launch.folder.path());
    command
}

fn run(command: &mut Command) -> Output {
    CapturedProcess::run(command, "", LIMIT).unwrap_or_else(|fault| panic!("{command:?}: {fault}"))
}

fn is_root(test: &str) -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip_on_this_machine(test, "it needs root");
    }
    is_root
}

fn tree(path: &Path) -> Vec<PathBuf> {
    let below = fs::read_dir(path).into_iter().flatten().flatten().flat_map(|entry| tree(&entry.path()));
    below.chain([path.to_owned()]).collect()
}

#[tokio::test]
async fn an_interrupted_restore_is_refused_and_repeatable() {
    let mut launch = with_snapshot().await;
    launch.more_flags = vec!["--wal-dir=log-disk".to_owned()];
    let (dir, dir_flags) = (launch.folder.path(), "--data-dir=data --wal-dir=log-disk");
    let Some(library) = library_or_skip("an interrupted restore", "bad_disk", dir) else { return };
    bad_disk::inject(dir, "hanging-sync", "data/member/store");
    let mut hanging = restore(&launch, &format!("saved {dir_flags}"));
    let first = CapturedProcess::spawn(hanging.envs(bad_disk::variables(&library, dir)));
    until("the restore has begun", async || dir.join("data/member/store").exists()).await;
    let second = run(&mut restore(&launch, &format!("saved {dir_flags}")));
    assert!(second.stderr_text().contains("is in use by another process"), "{second:?}");
    first.signal("TERM");
    assert_ne!(first.end(LIMIT).expect("the restore ends").code, Some(0));

    // The server refuses the half-restored directory, even after another failed restore.
    fs::write(dir.join("damaged"), [1; 8224]).expect("the file is written");
    for attempt in [None, Some(format!("damaged {dir_flags}"))] {
        attempt.inspect(|words| assert_eq!(run(&mut restore(&launch, words)).code, Some(1)));
        let start = run(Command::new(decklog_program()).args(launch.args()).current_dir(dir));
        assert!(start.stderr_text().contains("a restore into it has not finished"), "{start:?}");
    }
    let again = run(&mut restore(&launch, &format!("saved {dir_flags}")));
    assert_eq!(again.code, Some(0), "{again:?}");
    let replacement = run(&mut restore(&launch, &format!("saved {dir_flags}")));
    assert!(replacement.stderr_text().contains("not empty"), "{replacement:?}");
    let server = Server::launch(launch).await;
    assert_eq!(builtin::stdout(&format!("{} get key", builtin::flags_for(&server))), "key\nvalue\n");
}

#[tokio::test]
async fn root_restores_for_the_owner_of_the_directory() {
    if !is_root("root_restores_for_the_owner_of_the_directory") {
        return;
    }
    let launch = with_snapshot().await;
    let dir = launch.folder.path();
    for (name, owner) in
        [("private", SERVICE_UID), ("service", SERVICE_UID), ("home", LOGIN_UID), ("chosen", LOGIN_UID)]
    {
        fs::create_dir(dir.join(name)).expect("the folder is created");
        chown(dir.join(name), Some(owner), Some(owner)).expect("root may");
    }
    // For a unit with a dynamic user, systemd makes the state directory a symlink into `private`.
    symlink("private", dir.join("data")).expect("the link is created");
    for (flags, created, owner) in [
        ("--data-dir=data --wal-dir=logs/one", &["private", "logs"][..], SERVICE_UID),
        ("--data-dir=service/new/data", &["service/new"], SERVICE_UID),
        ("--data-dir=chosen", &["chosen"], LOGIN_UID),
        ("--data-dir=home/data", &["home/data"], 0),
    ] {
        let output = run(&mut restore(&launch, &format!("saved {flags}")));
        assert_eq!(output.code, Some(0), "{output:?}");
        for path in created.iter().flat_map(|name| tree(&dir.join(name))).filter(|path| !path.is_symlink()) {
            let found = path.metadata().expect("the file exists");
            assert_eq!((found.uid(), found.gid()), (owner, owner), "{}", path.display());
        }
    }
    fs::set_permissions(dir, Permissions::from_mode(0o755)).expect("the owner may");
    copy_executable(decklog_program(), &dir.join("decklog"));
    let mut start = Command::new(dir.join("decklog"));
    start.uid(SERVICE_UID).gid(SERVICE_UID).args(launch.args()).arg("--wal-dir=logs/one").current_dir(dir);
    CapturedProcess::spawn(&mut start).wait_for_stderr("ready to serve", LIMIT).expect("the service starts");
}

#[tokio::test]
async fn a_restore_does_not_need_to_resolve_localhost() {
    const TEST: &str = "a_restore_does_not_need_to_resolve_localhost";
    if !Command::new("unshare")
        .args(["--mount", "--net", "true"])
        .output()
        .is_ok_and(|run| run.status.success())
    {
        return skip_on_this_machine(TEST, "it needs namespaces");
    }
    let launch = with_snapshot().await;
    fs::write(launch.folder.path().join("files-only"), "hosts: files\n").expect("the file is written");
    let script = "mount --bind /dev/null /etc/hosts && \
                  { [ ! -e /etc/nsswitch.conf ] || mount --bind files-only /etc/nsswitch.conf; } && exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "sh", "-c", script, "sh"]).arg(decklog_program());
    command.args(["snapshot", "restore", "saved"]).current_dir(launch.folder.path());
    let output = run(&mut command);
    assert_eq!(output.code, Some(0), "{output:?}");
}
