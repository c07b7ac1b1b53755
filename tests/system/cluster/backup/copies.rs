//! Tests of which backup timeline a member writes after its data directory was copied or moved, or its revision was
//! bumped.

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
    let backup = Backup::in_dir();
    let original = backup.serve(&[]).await;
    put(&original, "k", "both").await;
    let original = original.stop().await;
    let launch = backup.launch(&[&format!("--initial-advertise-peer-urls={}", original.peer_url())]);
    copy(&original.data_dir(), &launch.data_dir());
    let mut copied = Server::launch(launch).await;
    assert!(copied.wait_for_log("wrote a full backup").await);
    // Until the original writes again, the copy looks like a moved directory, so a restore selects its timeline.
    backup.restore(&["--dry-run"]).await.succeeds_with(&["timeline 2,"]);
    let original = Server::launch(original).await;
    backup.wait_until_saved(1, put(&original, "k", "original").await).await;
    let copied = Server::launch(copied.stop().await).await;
    backup.wait_until_saved(2, put(&copied, "k", "copy").await).await;
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["k=original"]);
    assert_eq!(backup.restored_state(&["--timeline=2"]).await.texts(), ["k=copy"]);
    backup.restore(&["--dry-run"]).await.fails_with(&["timeline 2 began before the end of timeline 1"]);
}

#[tokio::test]
async fn a_leader_with_a_moved_directory_starts_no_timeline() {
    let backup = Backup::in_dir();
    let mut cluster =
        Cluster::start_customized(3, Options::default(), |_, launch| backup.enable(launch)).await;
    let moved = cluster.leader().await;
    backup.wait_until_saved(1, cluster.put_at(moved, "k", "1").await).await;
    cluster.stop(moved).await;
    let data_dir = cluster.launch_of_stopped(moved).data_dir();
    fs::rename(&data_dir, data_dir.with_extension("old")).expect("the directory exists");
    copy(&data_dir.with_extension("old"), &data_dir);
    cluster.launch(moved).await;
    cluster.transfer_leadership_to(moved).await;
    backup.wait_until_saved(1, cluster.put_at(moved, "k", "2").await).await;
    assert!(!backup.path("timeline-2").exists());
}

/// As after a forced recovery, the member keeps its identity but lacks the last write in the backup.
#[tokio::test]
async fn a_bumped_revision_starts_a_descendant_timeline() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "k", "kept").await;
    let endpoint = format!("--endpoints={}", server.launch.client_url());
    backup.run(&["ctl", &endpoint, "snapshot", "save", "a.db"]).await.succeeds_with(&[]);
    put(&server, "k", "given up").await;
    let launch = server.stop().await;
    let (args, identity) = (launch.args(), launch.data_dir().join("member/decklog.json"));
    let saved_identity = fs::read(&identity).expect("the identity exists");
    fs::remove_dir_all(launch.data_dir()).expect("the directory exists");
    let mut restore_args =
        vec!["utl", "snapshot", "restore", "a.db", "--bump-revision=1000000000", "--mark-compacted"];
    let is_member_flag =
        |arg: &&str| ["--name", "--data-dir", "--initial"].iter().any(|it| arg.starts_with(it));
    restore_args.extend(args.iter().map(String::as_str).filter(is_member_flag));
    backup.run(&restore_args).await.succeeds_with(&[]);
    fs::write(identity, saved_identity).expect("the identity is written");
    assert!(Server::launch(launch).await.wait_for_log("wrote a full backup").await);
    backup.restore(&["--dry-run"]).await.succeeds_with(&["revision 1000000002 ", "timeline 2,"]);
    assert_eq!(backup.restored_state(&[]).await.texts(), ["k=kept"]);
}
