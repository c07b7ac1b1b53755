//! Targets that are gone, full or silent. The server serves on, tells of it, and the backup recovers by itself.

use std::fs;
use std::net::TcpListener;

use decklog::wire::etcdserverpb as pb;
use decklog::wire::etcdserverpb::kv_client::KvClient;
use rand::RngCore;

use super::{Backup, GAPS, UNSAVED, put, s3, state_of};
use crate::support::server::Server;
use crate::support::small_disk::SmallDisk;
use crate::support::turns;
use crate::support::until::until;

const FAILURES: &str = "decklog_backup_failures_total";

/// Puts a file in the place of the backup, so that even root cannot write there.
fn take_away(backup: &Backup) {
    fs::rename(&backup.url, backup.folder.path().join("away")).expect("the backup exists");
    fs::write(&backup.url, "").expect("the file can be written");
}

fn bring_back(backup: &Backup) {
    fs::remove_file(&backup.url).expect("the file exists");
    fs::rename(backup.folder.path().join("away"), &backup.url).expect("the backup was moved");
}

#[tokio::test]
async fn an_outage_is_reported_and_leaves_no_gap() {
    let backup = Backup::in_folder();
    let mut server = backup.serve(&[]).await;
    take_away(&backup);
    let during = put(&server, "during", "1").await;
    assert!(
        server.wait_for_log("Not a directory").await && server.wait_for_log("the backup is behind").await
    );
    assert!(server.metric(UNSAVED) >= 10.0 && server.metric(FAILURES) > 0.0);
    put(&server, "later", "1").await;
    bring_back(&backup);
    assert!(server.wait_for_log("the backup has caught up").await);
    assert_eq!((server.metric(UNSAVED), server.metric(GAPS)), (0.0, 0.0));
    assert_eq!(backup.restored_state(&["--revision", &during.to_string()]).await.texts(), ["during=1"]);
}

/// The writes exceed the buffer of this memory limit, so the server must drop some.
#[tokio::test]
async fn a_long_outage_leaves_a_gap() {
    let (_turn, backup) = (turns::busy().await, Backup::in_folder());
    let server = backup.serve(&["--memory-limit=1GiB"]).await;
    let before = put(&server, "key", "before").await;
    backup.wait_until_saved(1, before).await;
    take_away(&backup);
    for _ in 0..70 {
        put(&server, "key", vec![b'x'; 1 << 20]).await;
    }
    let after = put(&server, "key", "after").await;
    bring_back(&backup);
    backup.wait_until_saved(1, after).await;
    assert_eq!(server.metric(GAPS), 1.0);
    backup.verify().await.says(&[&format!("to   revision {before} "), "GAP", "intact"]);
    let last = format!("the last point that can be restored before it is revision {before} ");
    backup.restore(&["--revision", &(before + 1).to_string()]).await.fails_with(&["has a gap", &last]);
    assert_eq!(backup.restored_state(&[]).await.texts(), ["key=after"]);
}

#[tokio::test]
async fn a_full_target_does_not_stop_the_server() {
    let backup = Backup::in_folder();
    let Some(disk) = SmallDisk::mount("a full target of the backup", backup.url.as_ref(), 8) else { return };
    let mut server = backup.serve(&[]).await;
    disk.fill();
    let mut value = vec![0; 200_000];
    rand::rng().fill_bytes(&mut value);
    put(&server, "large", value).await;
    assert!(server.wait_for_log("No space left on device").await);
    let last = put(&server, "later", "1").await;
    disk.make_room();
    backup.wait_until_saved(1, last).await;
    assert_eq!(backup.restored_state(&[]).await, state_of(&server).await);
    assert!(!backup.verify().await.says(&["intact"]).text.contains("GAP"));
}

#[tokio::test]
async fn an_emptied_target_gets_a_new_base() {
    let backup = Backup::in_folder();
    let server = backup.serve(&[]).await;
    backup.wait_until_saved(1, put(&server, "first", "1").await).await;
    fs::remove_dir_all(&backup.url).expect("the backup exists");
    backup.wait_until_saved(1, put(&server, "second", "1").await).await;
    assert_eq!(backup.restored_state(&[]).await.texts(), ["first=1", "second=1"]);
}

/// The folder of a share that is not mounted is empty.
#[tokio::test]
async fn a_target_that_lost_the_backup_is_reported() {
    let backup = Backup::in_folder();
    let launch = backup.serve(&[]).await.stop().await;
    fs::remove_dir_all(&backup.url).expect("the backup exists");
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log("wrote a base of the backup").await);
    assert!(server.launch.log().contains("check that the target is mounted"));
    assert_eq!(server.metric(GAPS), 1.0);
}

/// With this limit, the buffer has 5 MiB. The deletion has 6 MB.
#[tokio::test]
async fn a_large_deletion_leaves_no_gap() {
    let backup = Backup::in_folder();
    let server = backup.serve(&["--memory-limit=256MiB"]).await;
    let mut before = 0;
    for number in 0..60 {
        before = put(&server, format!("large/{number:02}{}", "x".repeat(100_000)), "").await;
        if number == 30 {
            backup.wait_until_saved(1, before).await;
        }
    }
    let request = pb::DeleteRangeRequest { key: "large/".into(), range_end: "large0".into(), prev_kv: false };
    KvClient::new(server.channel.clone()).delete_range(request).await.expect("the keys are deleted");
    backup.wait_until_saved(1, before + 1).await;
    assert_eq!(server.metric(GAPS), 0.0);
    backup.restore(&["--dry-run", "--revision", &before.to_string()]).await.says(&["keys: 60"]);
}

/// The socket takes connections, and never answers.
#[tokio::test]
async fn a_silent_target_blocks_neither_start_nor_stop() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let backup = s3::backup_at(&format!("http://{}", silent.local_addr().expect("an address")));
    let server = Server::launch(backup.launch(&[])).await;
    until("the metric rises", async || {
        put(&server, "key", "value").await;
        server.metric(UNSAVED) >= 1.0
    })
    .await;
    assert!(server.stop().await.log().contains("stopping before the backup is complete"));
}
