//! Tests where a member is found or created without an absolute `--data-dir`, and the warning when a new cluster is
//! bootstrapped next to older data.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::layout::put_once;
use super::{READY, flags};
use crate::etcdctl::builtin;
use crate::startup::{LIMIT, list_names};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

const NEW_CLUSTER: &str = "beginning a new, empty cluster";
const NEARBY: &str = "although there is data nearby";

/// Simulates a container image whose working directory (`current`) differs from that of its earlier versions
/// (`former`).
struct Image {
    launch: Launch,
    current: PathBuf,
    former: PathBuf,
}

impl Image {
    fn new() -> Self {
        let launch = Launch::new(decklog_program(), &[]);
        let [current, former] = ["here", "former"].map(|name| create_subdir(launch.folder.path(), name));
        Self { launch, current, former }
    }

    fn command(&self, name: &str, working_directory: &Path) -> Command {
        let mut command = Command::new(decklog_program());
        command.arg0(name).current_dir(working_directory).env("DECKLOG_FORMER_WORKDIR", &self.former);
        command
    }

    /// Starts the server with `name` as its executable name, and stops it. Returns whether it bootstrapped a new
    /// cluster.
    fn bootstraps(&self, name: &str, working_directory: &Path, more: &[&str]) -> bool {
        let running = CapturedProcess::spawn(
            self.command(name, working_directory).args(flags(&self.launch)).args(more),
        );
        let log = running.wait_for_stderr(READY, LIMIT).expect("the server starts");
        running.signal("TERM");
        assert_eq!(running.end(LIMIT).expect("the server stops").code, Some(0));
        log.contains(NEW_CLUSTER)
    }
}

fn create_subdir(parent: &Path, name: &str) -> PathBuf {
    fs::create_dir_all(parent.join(name)).expect("the folder is created");
    parent.join(name)
}

async fn save_snapshot(file: &Path) {
    let server = Server::start(decklog_program(), &[]).await;
    builtin::stdout(&format!("{} snapshot save {}", builtin::flags_for(&server), file.display()));
}

#[test]
fn running_as_etcd_uses_etcds_default_directory() {
    let image = Image::new();
    assert!(image.bootstraps("etcd", &image.current, &[]));
    assert!(!image.bootstraps("decklog", &image.current, &[]));
    assert_eq!(
        (list_names(&image.current), list_names(&image.former).len()),
        (vec!["two.etcd".to_owned()], 0)
    );

    // An existing member in `two.decklog` stays in use, even next to an empty volume with etcd's default name.
    let image = Image::new();
    assert!(image.bootstraps("decklog", &image.current, &[]));
    let volume = create_subdir(&image.current, "two.etcd");
    assert!(!image.bootstraps("etcd", &image.current, &[]));
    assert!(list_names(&volume).is_empty());
}

#[test]
fn members_of_earlier_images_are_found() {
    let relative = ["--data-dir=volume/data", "--wal-dir=log"];
    for (earlier_name, more) in [("decklog", &[][..]), ("etcd", &[]), ("etcd", &relative)] {
        let image = Image::new();
        image.bootstraps(earlier_name, &image.former, more);
        assert!(!image.bootstraps("etcd", &image.current, more), "{earlier_name} {more:?}");
        assert_eq!(list_names(&image.current), Vec::<String>::new(), "{earlier_name} {more:?}");
    }
}

#[test]
fn empty_volumes_of_earlier_images_are_used() {
    for name in ["two.etcd", "two.decklog"] {
        let image = Image::new();
        let volume = create_subdir(&image.former, name);
        assert!(image.bootstraps("etcd", &image.current, &[]));
        assert_eq!((list_names(&volume), list_names(&image.current).len()), (vec!["member".to_owned()], 0));
    }
    // A member in the current working directory takes precedence over an empty volume in the former one.
    let image = Image::new();
    image.bootstraps("etcd", &image.current, &[]);
    let volume = create_subdir(&image.former, "two.etcd");
    assert!(!image.bootstraps("etcd", &image.current, &[]) && list_names(&volume).is_empty());
}

#[tokio::test]
async fn restores_use_the_directory_of_the_server() {
    let saved = tempfile::tempdir().expect("a temporary folder");
    let file = saved.path().join("saved");
    save_snapshot(&file).await;
    for (name, has_volume) in [("etcdctl", false), ("etcdutl", false), ("etcdctl", true)] {
        let image = Image::new();
        let expected = if has_volume {
            create_subdir(&image.former, "two.etcd")
        } else {
            image.current.join("two.etcd")
        };
        let peer = image.launch.peer_url();
        let mut restore = image.command(name, &image.current);
        restore.args(["snapshot", "restore", "--name=two"]).arg(&file);
        restore
            .args([format!("--initial-cluster=two={peer}"), format!("--initial-advertise-peer-urls={peer}")]);
        let output = CapturedProcess::run(&mut restore, "", LIMIT).expect("the restore ends");
        assert!(expected.join("member/decklog.json").exists(), "{name}: {output:?}");
        assert!(!image.bootstraps("etcd", &image.current, &[]), "{name}");
    }
}

/// Starts a new member, and returns the `found` field of its warning about nearby data.
async fn nearby_data_warning(launch: &Launch) -> String {
    let mut server = Server::launch(launch.clone()).await;
    assert!(server.wait_for_log(NEARBY).await);
    let log = server.stop().await.log();
    let line = log.lines().find(|line| line.contains(NEARBY)).expect("the line is there");
    let line: serde_json::Value = serde_json::from_str(line).expect("the line is JSON");
    assert_eq!(line["level"], "warn");
    line["found"].as_str().expect("it is a text").to_owned()
}

#[tokio::test]
async fn a_new_cluster_warns_about_nearby_data() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let top = launch.folder.path().canonicalize().expect("the folder exists");
    for (data_dir, more) in [
        ("disk/sibling", "--wal-dir=logs/old"),
        ("disk/new/data/child", "--wal-dir="),
        ("one.etcd", "--wal-dir="),
    ] {
        launch.more_flags = vec![format!("--data-dir={data_dir}"), more.to_owned()];
        put_once(&launch).await;
    }
    fs::rename(top.join("one.etcd/member"), top.join("disk/new/member.old")).expect("the folder is moved");
    save_snapshot(&create_subdir(&top, "backups").join("monday")).await;
    create_subdir(&top, "disk/copy/timeline-3");
    fs::write(top.join("disk/other.db"), [7; 8192]).expect("the file is written");

    launch.more_flags = vec!["--data-dir=disk/new".to_owned(), "--wal-dir=logs/new".to_owned()];
    let found = nearby_data_warning(&launch).await;
    let mut found: Vec<_> = found.split("; ").filter_map(|one| one.strip_prefix(top.to_str()?)).collect();
    found.sort_unstable();
    let expected = [
        "/backups/monday (a snapshot)",
        "/disk/copy (a continuous backup)",
        "/disk/new/data/child (a Decklog member)",
        "/disk/new/member.old (a Decklog member)",
        "/disk/sibling (a Decklog member)",
        "/logs/old (a WAL)",
    ];
    assert_eq!(found, expected);
    put_once(&launch).await;
    assert!(!launch.log().contains("empty cluster"), "{}", launch.log());
}

#[tokio::test]
async fn a_new_cluster_warns_about_etcd_data_in_the_parent_directory() {
    let Some(etcd) = peer_or_skip("a_new_cluster_warns_about_etcd_data_in_the_parent_directory", "etcd")
    else {
        return;
    };
    let etcd_launch = Server::start(&etcd, &["--unsafe-no-fsync"]).await.stop().await;
    let more_flags = vec!["--data-dir=data/below".to_owned()];
    let found =
        nearby_data_warning(&Launch { program: decklog_program().into(), more_flags, ..etcd_launch }).await;
    assert!(found.contains("/data (an etcd member)"), "{found}");
}
