//! Tests with members whose encryption keys differ from the backup's. No member may add objects that use a different
//! key, or unencrypted objects, to an encrypted backup.

use super::{Backup, KEY, OTHER_KEY, put};
use crate::cluster::members::{Cluster, Options};
use crate::support::server::{Launch, Server};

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
    std::fs::remove_dir_all(&backup.url).expect("the backup exists");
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
