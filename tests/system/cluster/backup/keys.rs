//! Tests with members whose encryption keys differ from the backup's. No member may add objects that use a different
//! key, or unencrypted objects, to an encrypted backup.

use std::fs;
use std::path::Path;

use super::damage::{damage_object, segment};
use super::{Backup, KEY, OTHER_KEY, fixture, put};
use crate::cluster::members::{Cluster, Options};
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

/// The backup continues even while a member without the key is the leader.
#[tokio::test]
async fn members_without_the_key_write_nothing() {
    let (mut backup, mut other) = (Backup::in_dir(), Backup::in_dir());
    backup.set_keys(KEY);
    other.set_keys(OTHER_KEY);
    let enable_backup = |member: usize, launch: &mut Launch| {
        if member == 0 {
            backup.enable(launch);
        }
    };
    let mut cluster = Cluster::start_customized(3, Options::default(), enable_backup).await;
    cluster.transfer_leadership_to(0).await;
    backup.wait_until_saved(1, cluster.put_at(0, "key", "1").await).await;
    for (member, variables) in [(1, Vec::new()), (2, other.variables.clone())] {
        cluster.stop(member).await;
        backup.enable(cluster.launch_of_stopped(member));
        cluster.launch_of_stopped(member).variables = variables;
        cluster.launch(member).await;
        cluster
            .wait_for_log(member, "encrypted with the key 6930a35726d81108, which this member lacks")
            .await;
    }
    cluster.transfer_leadership_to(1).await;
    backup.wait_until_saved(1, cluster.put_at(1, "key", "2").await).await;
    drop(cluster);
    let verified = backup.verify().await;
    assert!(
        !verified.succeeds_with(&["full backups: 1,", "last full backup: ", "intact"]).text.contains("GAP"),
        "{}",
        verified.text
    );
}

#[tokio::test]
async fn a_lost_key_file_never_disables_encryption() {
    let mut backup = Backup::in_dir();
    backup.set_keys(KEY);
    let mut launch = backup.serve(&[]).await.stop().await;
    let text = "encrypted with the key 6930a35726d81108, which this member lacks";
    // A different cluster without the key must not write either, because it may have been restored from this backup.
    let mut restored = super::bootstrapped_without_backup(backup.launch(&[])).await;
    restored.variables.clear();
    assert!(Server::launch(restored).await.wait_for_log(text).await);
    assert!(!backup.path("timeline-2").exists());
    fs::remove_dir_all(&backup.url).expect("the backup exists");
    launch.variables.clear();
    assert!(Server::launch(launch).await.wait_for_log(text).await);
    assert!(!backup.path("timeline-1").exists());
}

#[tokio::test]
async fn a_backup_that_got_a_key_verifies() {
    let mut backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "key", "plain").await;
    let mut launch = server.stop().await;
    backup.set_keys(KEY);
    launch.variables.clone_from(&backup.variables);
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log("wrote a full backup").await);
    backup.wait_until_saved(1, put(&server, "key", "secret").await).await;
    backup.verify().await.succeeds_with(&["are not encrypted; restore them without the key file", "intact"]);
    assert_eq!(backup.restored_state(&[]).await.texts(), ["key=secret"]);
}

fn overwrite_all_files(directory: &Path) {
    for entry in fs::read_dir(directory).expect("the directory exists") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { overwrite_all_files(&path) } else { fs::write(path, "junk").expect("written") }
    }
}

#[tokio::test]
async fn a_restored_member_needs_the_key_although_the_backup_is_damaged() {
    let unreadable_head: fn(&Backup) = |backup| damage_object(backup, &segment(13), "unreadable");
    let junk_segments: fn(&Backup) = |backup| overwrite_all_files(&backup.path("timeline-1/log"));
    let no_segments: fn(&Backup) =
        |backup| fs::remove_dir_all(backup.path("timeline-1/log")).expect("removed");
    let only_junk: fn(&Backup) = |backup| overwrite_all_files(&backup.path("timeline-1"));
    // A member that was restored through a snapshot file, or joined later, has no record of the restore.
    for (damage, has_record) in
        [(unreadable_head, true), (junk_segments, false), (no_segments, false), (only_junk, true)]
    {
        let backup = fixture::unpack("encrypted");
        let mut launch = Launch::new(decklog_program(), &[&format!("--backup-to={}", backup.url)]);
        backup.restore_member(&launch, &[]).await.succeeds_with(&["Restored "]);
        if !has_record {
            fs::remove_file(launch.data_dir().join("member/backup.json")).expect("the restore wrote it");
        }
        damage(&backup);
        let mut server = Server::launch(launch).await;
        let is_refused = server.wait_for_log("the key 6930a35726d81108, which this member lacks").await;
        assert!(is_refused && !backup.path("timeline-2").exists(), "{}", server.launch.log());

        let empty = Backup::in_dir();
        launch = server.stop().await;
        launch.more_flags.clear();
        empty.enable(&mut launch);
        assert!(Server::launch(launch).await.wait_for_log("wrote a full backup").await);
    }
}

/// Without its state file, a member would not notice that its key file is gone.
#[tokio::test]
async fn a_failed_write_of_the_backup_state_is_retried() {
    let backup = Backup::in_dir();
    let mut launch = Server::start(decklog_program(), &[]).await.stop().await;
    let (file, obstacle) =
        ["backup.json", "backup.json.new"].map(|name| launch.data_dir().join("member").join(name)).into();
    fs::create_dir(&obstacle).expect("the directory is created");
    backup.enable(&mut launch);
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log("cannot record the backup state").await, "{}", server.launch.log());
    fs::remove_dir(&obstacle).expect("the directory exists");
    put(&server, "key", "value").await;
    until("the state is recorded", async || file.exists()).await;
}
