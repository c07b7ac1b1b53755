//! Where a member is found or created without an absolute `--data-dir`, and the warning when a new cluster begins next
//! to older data.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::layout::put_once;
use super::{READY, flags};
use crate::etcdctl::own;
use crate::startup::{LIMIT, names_in};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const BEGINS: &str = "beginning a new, empty cluster";
const NEARBY: &str = "although there is data nearby";

/// The working directories of an image and of its earlier versions.
struct Image {
    launch: Launch,
    here: PathBuf,
    former: PathBuf,
}

impl Image {
    fn new() -> Self {
        let launch = Launch::new(decklog_program(), &[]);
        let [here, former] = ["here", "former"].map(|name| folder(launch.folder.path(), name));
        Self { launch, here, former }
    }

    fn command(&self, name: &str, working_directory: &Path) -> Command {
        let mut command = Command::new(decklog_program());
        command.arg0(name).current_dir(working_directory).env("DECKLOG_FORMER_WORKDIR", &self.former);
        command
    }

    /// Starts the server under this name, and stops it. Returns whether it began a new cluster.
    fn begins_anew(&self, name: &str, working_directory: &Path, more: &[&str]) -> bool {
        let running = CapturedProcess::spawn(
            self.command(name, working_directory).args(flags(&self.launch)).args(more),
        );
        let log = running.wait_for_stderr(READY, LIMIT).expect("the server starts");
        running.signal("TERM");
        assert_eq!(running.end(LIMIT).expect("the server stops").code, Some(0));
        log.contains(BEGINS)
    }
}

fn folder(above: &Path, name: &str) -> PathBuf {
    fs::create_dir_all(above.join(name)).expect("the folder is created");
    above.join(name)
}

async fn save_snapshot(file: &Path) {
    let server = Server::start(decklog_program(), &[]).await;
    own::stdout(&format!("{} snapshot save {}", own::at(&server), file.display()));
}

#[test]
fn names_of_etcd_give_its_default_directory() {
    let image = Image::new();
    assert!(image.begins_anew("etcd", &image.here, &[]));
    assert!(!image.begins_anew("decklog", &image.here, &[]));
    assert_eq!((names_in(&image.here), names_in(&image.former).len()), (vec!["two.etcd".to_owned()], 0));

    // A member of a release stays in use, also next to an empty volume with etcd's name.
    let image = Image::new();
    assert!(image.begins_anew("decklog", &image.here, &[]));
    let volume = folder(&image.here, "two.etcd");
    assert!(!image.begins_anew("etcd", &image.here, &[]));
    assert!(names_in(&volume).is_empty());
}

#[test]
fn members_of_earlier_images_are_found() {
    let relative = ["--data-dir=volume/data", "--wal-dir=log"];
    for (earlier_name, more) in [("decklog", &[][..]), ("etcd", &[]), ("etcd", &relative)] {
        let image = Image::new();
        image.begins_anew(earlier_name, &image.former, more);
        assert!(!image.begins_anew("etcd", &image.here, more), "{earlier_name} {more:?}");
        assert_eq!(names_in(&image.here), Vec::<String>::new(), "{earlier_name} {more:?}");
    }
}

#[test]
fn empty_volumes_of_earlier_images_are_used() {
    for name in ["two.etcd", "two.decklog"] {
        let image = Image::new();
        let volume = folder(&image.former, name);
        assert!(image.begins_anew("etcd", &image.here, &[]));
        assert_eq!((names_in(&volume), names_in(&image.here).len()), (vec!["member".to_owned()], 0));
    }
    // A member in the present working directory wins.
    let image = Image::new();
    image.begins_anew("etcd", &image.here, &[]);
    let volume = folder(&image.former, "two.etcd");
    assert!(!image.begins_anew("etcd", &image.here, &[]) && names_in(&volume).is_empty());
}

#[tokio::test]
async fn restores_use_the_directory_of_the_server() {
    let saved = tempfile::tempdir().expect("a temporary folder");
    let file = saved.path().join("saved");
    save_snapshot(&file).await;
    for (name, has_volume) in [("etcdctl", false), ("etcdutl", false), ("etcdctl", true)] {
        let image = Image::new();
        let expected =
            if has_volume { folder(&image.former, "two.etcd") } else { image.here.join("two.etcd") };
        let peer = image.launch.peer_url();
        let mut restore = image.command(name, &image.here);
        restore.args(["snapshot", "restore", "--name=two"]).arg(&file);
        restore
            .args([format!("--initial-cluster=two={peer}"), format!("--initial-advertise-peer-urls={peer}")]);
        let output = CapturedProcess::run(&mut restore, "", LIMIT).expect("the restore ends");
        assert!(expected.join("member/decklog.json").exists(), "{name}: {output:?}");
        assert!(!image.begins_anew("etcd", &image.here, &[]), "{name}");
    }
}

/// Starts a new member, and returns the field `found` of its warning.
async fn found_by(launch: &Launch) -> String {
    let mut server = Server::launch(launch.clone()).await;
    assert!(server.wait_for_log(NEARBY).await);
    let log = server.stop().await.log();
    let line = log.lines().find(|line| line.contains(NEARBY)).expect("the line is there");
    let line: serde_json::Value = serde_json::from_str(line).expect("the line is JSON");
    assert_eq!(line["level"], "warn");
    line["found"].as_str().expect("it is a text").to_owned()
}

#[tokio::test]
async fn a_new_cluster_names_the_data_nearby() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let top = launch.folder.path().canonicalize().expect("the folder exists");
    for (place, more) in
        [("disk/sibling", "--wal-dir=logs/old"), ("disk/new/child", "--wal-dir="), ("one.etcd", "--wal-dir=")]
    {
        launch.more_flags = vec![format!("--data-dir={place}"), more.to_owned()];
        put_once(&launch).await;
    }
    fs::rename(top.join("one.etcd/member"), top.join("disk/new/member.old")).expect("the folder is moved");
    save_snapshot(&folder(&top, "backups").join("monday")).await;
    folder(&top, "disk/copy/timeline-3");
    fs::write(top.join("disk/other.db"), [7; 8192]).expect("the file is written");

    launch.more_flags = vec!["--data-dir=disk/new".to_owned(), "--wal-dir=logs/new".to_owned()];
    let found = found_by(&launch).await;
    let mut found: Vec<_> = found.split("; ").filter_map(|one| one.strip_prefix(top.to_str()?)).collect();
    found.sort_unstable();
    let expected = [
        "/backups/monday (a snapshot)",
        "/disk/copy (a continuous backup)",
        "/disk/new/child (a Decklog member)",
        "/disk/new/member.old (a Decklog member)",
        "/disk/sibling (a Decklog member)",
        "/logs/old (a WAL)",
    ];
    assert_eq!(found, expected);
    put_once(&launch).await;
    assert!(!launch.log().contains("empty cluster"), "{}", launch.log());
}

#[tokio::test]
async fn a_new_cluster_names_etcd_in_its_parent() {
    let Some(etcd) = peer_or_skip("a_new_cluster_names_etcd_in_its_parent", "etcd") else { return };
    let of_etcd = Server::start(&etcd, &["--unsafe-no-fsync"]).await.stop().await;
    let more_flags = vec!["--data-dir=data/below".to_owned()];
    let found = found_by(&Launch { program: decklog_program().into(), more_flags, ..of_etcd }).await;
    assert!(found.contains("/data (an etcd member)"), "{found}");
}

#[tokio::test]
async fn a_new_cluster_names_its_earlier_backup() {
    const WARNING: &str = "although its backup already has data";
    let launch = Launch::new(decklog_program(), &["--backup-to=backup"]);
    let server = Server::launch(launch.clone()).await;
    let has_timeline = async || launch.folder.path().join("backup/timeline-1").exists();
    until("the backup has begun", has_timeline).await;
    server.stop().await;
    fs::remove_dir_all(launch.data_dir()).expect("the folder is removed");
    assert!(Server::launch(launch).await.wait_for_log(WARNING).await);
}
