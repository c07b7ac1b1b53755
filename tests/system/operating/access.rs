//! Tests data files that lack write permission or belong to other users. The server must report such files at startup,
//! rather than fail under load.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::put;
use crate::support::binaries::copy_executable;
use crate::support::captured::CapturedProcess;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::LIMIT;

/// The user ID of `nobody`.
const NOBODY: u32 = 65534;

/// Returns `dir` and all paths below it.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_owned()];
    for entry in fs::read_dir(dir).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { found.extend(tree(&path)) } else { found.push(path) }
    }
    found
}

fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|found| std::os::unix::fs::MetadataExt::uid(&found) == 0)
}

fn start_command(launch: &Launch, binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.args(launch.args()).current_dir(launch.folder.path());
    command
}

/// Runs a command that must fail. Returns its last line on stderr.
fn last_error(mut command: Command) -> String {
    let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the server ends in time");
    assert_eq!(output.code, Some(1), "{output:?}");
    output.stderr_text().lines().last().unwrap_or_default().to_owned()
}

/// Regression test: the server started, and exited only when it reached a file owned by another user.
#[tokio::test]
async fn read_only_files_are_reported_at_startup() {
    let server = Server::start(decklog_program(), &[]).await;
    put(&server, "key").await;
    let launch = server.stop().await;
    let data = launch.data_dir();
    // Copy the binary to a path from which any user can run it.
    let binary = launch.folder.path().join("decklog");
    copy_executable(decklog_program(), &binary);
    if is_root() {
        tree(launch.folder.path())
            .iter()
            .for_each(|path| lchown(path, Some(NOBODY), None).expect("root may"));
    }
    let spare = tree(&data.join("member/wal"))
        .into_iter()
        .find(|path| path.extension().is_some_and(|kind| kind == "spare"));
    let block = tree(&data.join("member/store")).into_iter().find(|path| path.ends_with("db"));
    for path in [spare.expect("it exists"), block.expect("it exists"), data.join("member/members.json.new")] {
        if !path.exists() {
            fs::write(&path, "").expect("root may");
        }
        let mode = fs::metadata(&path).expect("it exists").permissions().mode();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).expect("the owner may");
        let mut command = start_command(&launch, &binary);
        if is_root() {
            command.uid(NOBODY);
        }
        let error = last_error(command);
        assert!(error.contains(&format!(" cannot write to {}", path.display())), "{error}");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("the owner may");
    }
}

/// A dedicated disk for the data or the WAL contains a `lost+found` directory, which only root may read.
#[tokio::test]
async fn lost_and_found_directory_is_ignored() {
    for has_wal_dir in [false, true] {
        let mut launch = Launch::new(decklog_program(), &[]);
        let mut wal = launch.data_dir().join("member/wal");
        if has_wal_dir {
            wal = launch.folder.path().join("log-disk");
            launch.more_flags.push(format!("--wal-dir={}", wal.display()));
        }
        for dir in [&launch.data_dir(), &wal] {
            fs::create_dir_all(dir.join("lost+found")).expect("the folder is created");
            let no_access = fs::Permissions::from_mode(0o000);
            fs::set_permissions(dir.join("lost+found"), no_access).expect("the owner may");
        }
        for _ in 0..2 {
            let server = Server::launch(launch).await;
            put(&server, "key").await;
            launch = server.stop().await;
        }
    }
}

/// Regression test: a data directory that was a dangling symlink produced the misleading error "File exists".
#[test]
fn dangling_data_dir_link_is_reported() {
    let launch = Launch::new(decklog_program(), &[]);
    let target = launch.folder.path().join("disk/decklog");
    std::os::unix::fs::symlink(&target, launch.data_dir()).expect("the link is created");
    let error = last_error(start_command(&launch, decklog_program()));
    assert!(
        error.contains(&format!("it is a link to {}, which does not exist", target.display())),
        "{error}"
    );
}
