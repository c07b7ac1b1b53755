//! Tests the modes of data files, and restrictive hosts: parent directories that cannot be listed, and file systems
//! that report no size.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::READY;
use super::layout::{flatten, put_once};
use crate::startup::{LIMIT, assert_refused, list_names};
use crate::support::binaries::copy_executable;
use crate::support::captured::CapturedProcess;
use crate::support::peers::skip;
use crate::support::server::{Launch, decklog_program};
use crate::support::small_disk::SmallDisk;

/// The user ID of `nobody`.
const NOBODY: u32 = 65534;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the owner may");
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = list_names(dir).into_iter().map(|name| dir.join(name));
    // The mode of a symbolic link has no effect.
    let paths = paths.filter(|path| !path.is_symlink());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// The WAL contains password hashes and tokens, and its directory may already exist and be world-readable.
#[tokio::test]
async fn only_the_owner_can_read_data_files() {
    let launch = Launch::new(decklog_program(), &["--wal-dir=log-disk"]);
    let (data, wal_dir) = (launch.data_dir(), launch.folder.path().join("log-disk"));
    for dir in [&data, &wal_dir] {
        fs::create_dir(dir).expect("the folder is created");
        set_mode(dir, 0o755);
    }
    let files = || [files_below(&data), files_below(&wal_dir)].concat();
    let exposed_files = || {
        let is_exposed = |file: &PathBuf| file.metadata().expect("the file exists").mode() & 0o077 != 0;
        files().into_iter().filter(is_exposed).collect::<Vec<_>>()
    };
    put_once(&launch).await;
    assert!(files().len() > 8, "{:?}", files());
    assert_eq!(exposed_files(), Vec::<PathBuf>::new());
    // Repeat with the layout of the first releases. Files that do not belong to Decklog must keep their mode.
    flatten(&data);
    fs::write(data.join("member_id"), "").expect("the file is written");
    files().iter().for_each(|file| set_mode(file, 0o644));
    put_once(&launch).await;
    assert_eq!(exposed_files(), [data.join("member_id")]);
}

#[test]
fn parent_directory_need_not_be_listable() {
    let launch = Launch::new(decklog_program(), &["--data-dir=closed/data", "--wal-dir=closed/log"]);
    let (dir, closed) = (launch.folder.path(), launch.folder.path().join("closed"));
    let is_root = dir.metadata().expect("the folder exists").uid() == 0;
    // Copy the binary to a path from which any user can run it.
    copy_executable(decklog_program(), &dir.join("decklog"));
    set_mode(dir, 0o755);
    for name in ["data", "log"] {
        fs::create_dir_all(closed.join(name)).expect("the folder is created");
        chown(closed.join(name), is_root.then_some(NOBODY), None).expect("root may");
    }
    set_mode(&closed, 0o111);
    let start = |more_flags: &[&str]| {
        let mut command = Command::new(dir.join("decklog"));
        if is_root {
            command.uid(NOBODY);
        }
        CapturedProcess::spawn(command.args(launch.args()).args(more_flags).current_dir(dir))
    };
    start(&[]).wait_for_stderr(READY, LIMIT).expect("the server starts");
    let outputs =
        [["--data-dir=closed/new", "--wal-dir="], ["--data-dir=closed/data/new", "--wal-dir=closed/new"]]
            .map(|[data, wal_dir]| start(&[data, wal_dir, "--log-level=error"]).end(LIMIT));
    set_mode(&closed, 0o700);
    let (closed, owner) = (closed.display(), dir.metadata().expect("the folder exists").uid());
    let line = format!(
        "cannot use the data directory {closed}/new: Permission denied in {closed}, which belongs to user {owner}; \
         create the directory for user {}, or let that user write there",
        if is_root { NOBODY } else { owner }
    );
    for output in outputs {
        assert_refused(&output.expect("the server ends"), &line);
    }
}

#[tokio::test]
async fn file_system_without_a_size_is_not_full() {
    let launch = Launch::new(decklog_program(), &[]);
    fs::create_dir(launch.data_dir()).expect("the folder is created");
    let mounted = Command::new("mount").args(["-t", "ramfs", "none"]).arg(launch.data_dir()).output();
    if !mounted.as_ref().is_ok_and(|output| output.status.success()) {
        return skip("file_system_without_a_size_is_not_full", &format!("mount: {mounted:?}"));
    }
    let _disk = SmallDisk { path: launch.data_dir() };
    assert_eq!([put_once(&launch).await, put_once(&launch).await], [2, 3]);
}
