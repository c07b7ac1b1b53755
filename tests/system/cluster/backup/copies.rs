//! Data directories that were copied or moved, or whose revision was raised.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{Backup, put};
use crate::cluster::members::{Cluster, Options};
use crate::support::server::Server;

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

#[tokio::test]
async fn a_copy_and_its_original_keep_their_own_timelines() {
    let backup = Backup::in_folder();
    let original = backup.serve(&[]).await;
    put(&original, "k", "both").await;
    let original = original.stop().await;
    let launch = backup.launch(&[&format!("--initial-advertise-peer-urls={}", original.peer_url())]);
    copy(&original.data_dir(), &launch.data_dir());
    let mut copied = Server::launch(launch).await;
    assert!(copied.wait_for_log("wrote a full backup").await);
    // So far, this may be a move.
    backup.restore(&["--dry-run"]).await.says(&["timeline 2,"]);
    let original = Server::launch(original).await;
    backup.wait_until_saved(1, put(&original, "k", "original").await).await;
    let copied = Server::launch(copied.stop().await).await;
    backup.wait_until_saved(2, put(&copied, "k", "copy").await).await;
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["k=original"]);
    assert_eq!(backup.restored_state(&["--timeline=2"]).await.texts(), ["k=copy"]);
    backup.restore(&["--dry-run"]).await.fails_with(&["timeline 2 began before the end of timeline 1"]);
}

#[tokio::test]
async fn a_moved_leader_leaves_the_timeline_to_the_others() {
    let backup = Backup::in_folder();
    let mut cluster =
        Cluster::start_customized(3, Options::default(), |_, launch| backup.switch_on(launch)).await;
    let moved = cluster.leader().await;
    backup.wait_until_saved(1, cluster.put_at(moved, "k", "1").await).await;
    cluster.stop(moved).await;
    let place = cluster.launch_of_stopped(moved).data_dir();
    fs::rename(&place, place.with_extension("old")).expect("the directory exists");
    copy(&place.with_extension("old"), &place);
    cluster.launch(moved).await;
    cluster.transfer_leadership_to(moved).await;
    backup.wait_until_saved(1, cluster.put_at(moved, "k", "2").await).await;
    assert!(!backup.path("timeline-2").exists());
}

/// As after a forced start, the member keeps its identity, and lacks the last saved write.
#[tokio::test]
async fn a_raised_revision_begins_a_descendant_timeline() {
    let backup = Backup::in_folder();
    let server = backup.serve(&[]).await;
    put(&server, "k", "kept").await;
    let endpoint = format!("--endpoints={}", server.launch.client_url());
    backup.run(&["ctl", &endpoint, "snapshot", "save", "a.db"]).await.says(&[]);
    put(&server, "k", "given up").await;
    let launch = server.stop().await;
    let (args, identity) = (launch.args(), launch.data_dir().join("member/decklog.json"));
    let own = fs::read(&identity).expect("the identity exists");
    fs::remove_dir_all(launch.data_dir()).expect("the directory exists");
    let mut words =
        vec!["utl", "snapshot", "restore", "a.db", "--bump-revision=1000000000", "--mark-compacted"];
    let is_of_member =
        |arg: &&str| ["--name", "--data-dir", "--initial"].iter().any(|it| arg.starts_with(it));
    words.extend(args.iter().map(String::as_str).filter(is_of_member));
    backup.run(&words).await.says(&[]);
    fs::write(identity, own).expect("the identity is written");
    assert!(Server::launch(launch).await.wait_for_log("wrote a full backup").await);
    backup.restore(&["--dry-run"]).await.says(&["revision 1000000002 ", "timeline 2,"]);
    assert_eq!(backup.restored_state(&[]).await.texts(), ["k=kept"]);
}
