//! Tests that old backup objects are pruned, and that a crash at any step of pruning leaves a restorable backup.

use std::fs;

use super::{Backup, KEY, OTHER_KEY, put};
use crate::support::libraries::library_or_skip;
use crate::support::server::Server;
use crate::support::small_disk::SmallDisk;
use crate::support::until::until;

/// Writes three full backups, by restarting a server twice with a different first key. Returns the backup, the running
/// server and the newest revision.
async fn with_three_full_backups(mut backup: Backup) -> (Backup, Server, i64) {
    backup.set_keys(KEY);
    let mut server = backup.serve(&[]).await;
    for keys in [[OTHER_KEY, KEY], [KEY, OTHER_KEY]] {
        put(&server, keys[0], "").await;
        let launch = server.stop().await;
        backup.set_keys(keys.join("\n"));
        server = Server::launch(launch).await;
        assert!(server.wait_for_log("wrote a full backup").await);
    }
    let newest = put(&server, "newest", "").await;
    backup.wait_until_saved(1, newest).await;
    backup.verify().await.succeeds_with(&["from revision 1 ", "full backups: 3,"]);
    (backup, server, newest)
}

#[tokio::test]
async fn a_directory_keeps_only_the_retention_period() {
    check_pruning(Backup::in_dir()).await;
}

pub(super) async fn check_pruning(backup: Backup) {
    let (backup, server, newest) = with_three_full_backups(backup).await;
    let mut launch = server.stop().await;
    launch.more_flags.push("--backup-keep=1s".to_owned());
    let server = Server::launch(launch).await;
    let only_newest = format!("from revision {newest} ");
    until("old moments are gone", async || {
        backup.run(&["backup", "list", "URL"]).await.text.contains(&only_newest)
    })
    .await;
    server.stop().await;
    backup.verify().await.succeeds_with(&["intact"]);
    backup.restore(&["--revision=2"]).await.fails_with(&["that is too early"]);
    assert_eq!(backup.restored_state(&[]).await.pairs.len(), 3);
}

#[tokio::test]
async fn pruning_frees_space_on_a_full_target() {
    let backup = Backup::in_dir();
    let Some(disk) = SmallDisk::mount("pruning a full target", backup.url.as_ref(), 8) else { return };
    let (backup, server, _) = with_three_full_backups(backup).await;
    let mut launch = server.stop().await;
    disk.fill();
    launch.more_flags.push("--backup-keep=1s".to_owned());
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log("No space left on device").await);
    backup.wait_until_saved(1, put(&server, "after", "").await).await;
    drop((server, disk));
}

/// On each run, the server removes one object, and a preloaded library kills it before it removes a second.
#[tokio::test]
async fn a_crash_while_pruning_loses_nothing() {
    let (backup, server, newest) = with_three_full_backups(Backup::in_dir()).await;
    let Some(library) = library_or_skip("a crash while pruning", "removals", backup.dir.path()) else {
        return;
    };
    let mut launch = server.stop().await;
    launch.more_flags.push("--backup-keep=1s".to_owned());
    launch.variables.push(("LD_PRELOAD".into(), library.into()));
    let first_segments =
        || (1..=3).filter(|number| backup.path(&format!("timeline-1/log/0000000/{number:010}")).exists());
    let mut crashes = 0;
    while first_segments().count() > 0 {
        assert_eq!(
            launch.spawn().ended().await.expect("the server is killed").code(),
            None,
            "{}",
            launch.log()
        );
        backup.verify().await.succeeds_with(&["intact"]);
        backup.restore(&["--dry-run", "--revision", &newest.to_string()]).await.succeeds_with(&["keys: 3"]);
        crashes += 1;
    }
    let full_backups = fs::read_dir(backup.path("timeline-1/base")).expect("the folder exists").count();
    assert!(crashes >= 5, "only {crashes} crashes left {full_backups} bases");
    assert_eq!(backup.restored_state(&["--revision", &newest.to_string()]).await.pairs.len(), 3);
}

#[tokio::test]
async fn a_share_without_directory_fsync_is_pruned() {
    let (backup, server, _) = with_three_full_backups(Backup::in_dir()).await;
    let Some(library) = library_or_skip("a share that syncs no folders", "share", backup.dir.path()) else {
        return;
    };
    let mut launch = server.stop().await;
    launch.more_flags.push("--backup-keep=1s".to_owned());
    launch.variables.push(("LD_PRELOAD".into(), library.into()));
    let server = Server::launch(launch).await;
    until("the first segment is gone", async || !backup.path("timeline-1/log/0000000/0000000001").exists())
        .await;
    assert!(!server.stop().await.log().contains("cannot remove old backup objects"));
}
