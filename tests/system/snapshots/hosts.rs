//! Restores on the hosts of operators: interrupted, as root for another user, and without a name for loopback.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::etcdctl::own;
use crate::support::bad_disk;
use crate::support::captured::{CapturedProcess, Output};
use crate::support::libraries::library_or_skip;
use crate::support::peers::skip_on_this_machine;
use crate::support::programs::copy_program;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

const SERVICE: u32 = 61_234;
const PERSON: u32 = 1234;

/// The settings of a member without data. Its folder has the snapshot `saved`, with one key.
async fn with_snapshot() -> Launch {
    let server = Server::start(decklog_program(), &[]).await;
    let (launch, at) = (Launch::new(decklog_program(), &[]), own::at(&server));
    own::stdout(&format!("{at} put key value"));
    own::stdout(&format!("{at} snapshot save {}", launch.folder.path().join("saved").display()));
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
    let (folder, places) = (launch.folder.path(), "--data-dir=data --wal-dir=log-disk");
    let Some(library) = library_or_skip("an interrupted restore", "bad_disk", folder) else { return };
    bad_disk::begin(folder, "hanging-sync", "data/member/store");
    let mut hanging = restore(&launch, &format!("saved {places}"));
    let first = CapturedProcess::spawn(hanging.envs(bad_disk::variables(&library, folder)));
    until("the restore has begun", async || folder.join("data/member/store").exists()).await;
    let second = run(&mut restore(&launch, &format!("saved {places}")));
    assert!(second.stderr_text().contains("is in use by another process"), "{second:?}");
    first.signal("TERM");
    assert_ne!(first.end(LIMIT).expect("the restore ends").code, Some(0));

    // A further attempt that fails leaves the directory refused.
    fs::write(folder.join("damaged"), [1; 8224]).expect("the file is written");
    for attempt in [None, Some(format!("damaged {places}"))] {
        attempt.inspect(|words| assert_eq!(run(&mut restore(&launch, words)).code, Some(1)));
        let start = run(Command::new(decklog_program()).args(launch.args()).current_dir(folder));
        assert!(start.stderr_text().contains("a restore into it has not finished"), "{start:?}");
    }
    let again = run(&mut restore(&launch, &format!("saved {places}")));
    assert_eq!(again.code, Some(0), "{again:?}");
    let replacement = run(&mut restore(&launch, &format!("saved {places}")));
    assert!(replacement.stderr_text().contains("not empty"), "{replacement:?}");
    let server = Server::launch(launch).await;
    assert_eq!(own::stdout(&format!("{} get key", own::at(&server))), "key\nvalue\n");
}

#[tokio::test]
async fn root_restores_for_the_owner_of_the_directory() {
    if !is_root("root_restores_for_the_owner_of_the_directory") {
        return;
    }
    let launch = with_snapshot().await;
    let folder = launch.folder.path();
    for (name, owner) in [("private", SERVICE), ("service", SERVICE), ("home", PERSON), ("chosen", PERSON)] {
        fs::create_dir(folder.join(name)).expect("the folder is created");
        chown(folder.join(name), Some(owner), Some(owner)).expect("root may");
    }
    // systemd links the state directory of a dynamic user like this.
    symlink("private", folder.join("data")).expect("the link is created");
    for (flags, created, owner) in [
        ("--data-dir=data --wal-dir=logs/one", &["private", "logs"][..], SERVICE),
        ("--data-dir=service/new/data", &["service/new"], SERVICE),
        ("--data-dir=chosen", &["chosen"], PERSON),
        ("--data-dir=home/data", &["home/data"], 0),
    ] {
        let output = run(&mut restore(&launch, &format!("saved {flags}")));
        assert_eq!(output.code, Some(0), "{output:?}");
        for path in created.iter().flat_map(|name| tree(&folder.join(name))) {
            let found = path.metadata().expect("the file exists");
            assert_eq!((found.uid(), found.gid()), (owner, owner), "{}", path.display());
        }
    }
    fs::set_permissions(folder, Permissions::from_mode(0o755)).expect("the owner may");
    copy_program(decklog_program(), &folder.join("decklog"));
    let mut start = Command::new(folder.join("decklog"));
    start.uid(SERVICE).gid(SERVICE).args(launch.args()).arg("--wal-dir=logs/one").current_dir(folder);
    CapturedProcess::spawn(&mut start).wait_for_stderr("ready to serve", LIMIT).expect("the service starts");
}

#[tokio::test]
async fn a_restore_needs_no_name_for_loopback() {
    const TEST: &str = "a_restore_needs_no_name_for_loopback";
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
