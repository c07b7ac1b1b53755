//! Tests with several writers of one backup: followers that write instead of their leader, and separate clusters with
//! the same IDs.

use super::{Backup, UNSAVED, bootstrapped_without_backup, now, put, state_of};
use crate::cluster::faults::replace_member;
use crate::cluster::members::{Cluster, Options};
use crate::support::server::{Launch, Server};
use crate::support::until::until;

const LAST_SAVE: &str = "decklog_backup_last_save_timestamp_seconds";

/// Returns the settings for an empty member that gets the same cluster and member IDs as `launch`.
fn with_same_ids(launch: &Launch) -> Launch {
    let mut duplicate = Launch { variables: launch.variables.clone(), ..Launch::new(&launch.program, &[]) };
    let url = launch.peer_url();
    duplicate.more_flags =
        [format!("--initial-advertise-peer-urls={url}"), format!("--initial-cluster=one={url}")].into();
    duplicate.more_flags.extend(launch.more_flags.clone());
    duplicate
}

#[tokio::test]
async fn clusters_with_equal_ids_get_separate_timelines() {
    check_equal_ids(Backup::in_dir()).await;
}

/// Runs two clusters whose IDs, raft indexes, terms and revisions are equal, so that only their values differ. Checks
/// that each writes a separate timeline.
pub(super) async fn check_equal_ids(backup: Backup) {
    let first = backup.serve_unrelated().await;
    let second = Server::launch(bootstrapped_without_backup(with_same_ids(&first.launch)).await).await;
    backup.wait_until_saved(1, put(&first, "key", "first").await).await;
    backup.wait_until_saved(2, put(&second, "key", "second").await).await;
    for number in 0..20 {
        tokio::join!(put(&first, format!("{number}"), "first"), put(&second, format!("{number}"), "second"));
    }
    for timeline in [1, 2] {
        backup.wait_until_saved(timeline, 22).await;
    }
    // Both timelines end at the same raft position, so after a restart only the store shows which one belongs to this
    // member.
    let first = Server::launch(first.stop().await).await;
    backup.wait_until_saved(1, put(&first, "restarted", "first").await).await;
    let states = [state_of(&first).await, state_of(&second).await];
    backup.verify().await.succeeds_with(&["timeline 1,", "timeline 2,", "intact"]);
    backup.restore(&[]).await.fails_with(&["choose one with --timeline", "\n  1: from", "\n  2: from"]);
    assert_eq!(backup.restored_state(&["--timeline=1"]).await, states[0]);
    assert_eq!(backup.restored_state(&["--timeline=2"]).await, states[1]);
}

/// After a wipe, the newest timeline is empty, so a restore must not select it by default.
#[tokio::test]
async fn a_wiped_cluster_does_not_hide_the_old_one() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "key", "old").await;
    let launch = server.stop().await;
    let time = now();
    let mut wiped = Server::launch(bootstrapped_without_backup(with_same_ids(&launch)).await).await;
    assert!(wiped.wait_for_log("wrote a full backup").await);
    backup.restore(&[]).await.fails_with(&["choose one with --timeline"]);
    assert!(wiped.launch.log().contains("next to a backup of different data"));
    backup.restore(&["--time", &time]).await.fails_with(&["with --timeline 1 --revision 2"]);
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["key=old"]);
}

/// The second cluster has the same IDs and the same first write as the first cluster, and a longer history.
#[tokio::test]
async fn a_cluster_with_equal_ids_does_not_take_over_a_timeline() {
    let backup = Backup::in_dir();
    let first = backup.serve(&[]).await;
    backup.wait_until_saved(1, put(&first, "key", "same").await).await;
    let mut launch = with_same_ids(&first.launch);
    let flag = launch.more_flags.pop().expect("the last flag is --backup-to");
    let duplicate = Server::launch(launch).await;
    for value in ["same", "1", "2", "3"] {
        put(&duplicate, "key", value).await;
    }
    let mut launch = duplicate.stop().await;
    launch.more_flags.push(flag);
    assert!(Server::launch(launch).await.wait_for_log("wrote a full backup").await);
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["key=same"]);
    assert_eq!(backup.restored_state(&["--timeline=2"]).await.texts(), ["key=3"]);
}

#[tokio::test]
async fn a_busy_drill_is_never_preferred_to_idle_production() {
    let backup = Backup::in_dir();
    let production = backup.serve(&[]).await;
    backup.wait_until_saved(1, put(&production, "key", "production").await).await;
    let launch = backup.launch(&[]);
    backup.restore_member(&launch, &[]).await.succeeds_with(&["Restored "]);
    let mut drill = Server::launch(launch).await;
    assert!(drill.wait_for_log("wrote a full backup").await);
    put(&drill, "key", "drill").await;
    let time = now();
    put(&drill, "key", "later").await;
    drill.stop().await;
    for flags in [&["--dry-run"][..], &["--dry-run", "--time", &time]] {
        backup.restore(flags).await.fails_with(&["choose one with --timeline", "\n  1: from", "\n  2: from"]);
    }
}

/// A leader writes no backup while it runs etcd or an earlier release, for example.
#[tokio::test]
async fn followers_step_in_for_a_leader_without_backup() {
    let backup = Backup::in_dir();
    let enable_backup = |member: usize, launch: &mut Launch| {
        if member > 0 {
            backup.enable(launch);
        }
    };
    let cluster = Cluster::start_customized(3, Options::default(), enable_backup).await;
    cluster.transfer_leadership_to(0).await;
    backup.wait_until_saved(1, cluster.put_at(0, "key", "1").await).await;
    backup.wait_until_saved(1, cluster.put_at(0, "key", "2").await).await;
    drop(cluster);
    let verified = backup.verify().await;
    assert!(
        !verified.succeeds_with(&["intact"]).text.contains("GAP") && !verified.text.contains("timeline 2")
    );
    assert_eq!(backup.restored_state(&[]).await.texts(), ["key=2"]);
}

/// A member that cannot read the target reports a backlog even if another member saves everything, so alerts also need
/// the time of the last save.
#[tokio::test]
async fn a_member_reports_the_time_of_its_last_save() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let before = jiff::Timestamp::now().as_second() as f64;
    put(&server, "key", "1").await;
    until("the time is that of the put", async || server.metric(LAST_SAVE) >= before).await;
}

/// The new member receives a snapshot, so its backup buffer starts in the middle of the history.
#[tokio::test]
async fn a_member_that_joined_later_continues_the_log() {
    let (backup, options) = (Backup::in_dir(), Options::without_reconfig_check(0));
    let mut cluster = Cluster::start_customized(3, options, |_, launch| backup.enable(launch)).await;
    backup.wait_until_saved(1, cluster.put_at(0, "before", "1").await).await;
    let joined = (cluster.leader().await + 1) % 3;
    replace_member(&mut cluster, joined).await;
    backup.wait_until_saved(1, cluster.put_at(joined, "joined", "1").await).await;
    cluster.transfer_leadership_to(joined).await;
    backup.wait_until_saved(1, cluster.put_at(joined, "leads", "1").await).await;
    drop(cluster);
    let verified = backup.verify().await;
    assert!(
        !verified.succeeds_with(&["intact"]).text.contains("GAP") && !verified.text.contains("timeline 2")
    );
    assert_eq!(backup.restored_state(&[]).await.texts(), ["before=1", "joined=1", "leads=1"]);
}

/// A single member loses its backup buffer in a crash. Either its WAL still has the unsaved entries, or it writes a new
/// full backup.
#[tokio::test]
async fn a_lone_member_continues_after_a_crash() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "before", "1").await;
    let server = Server::launch(server.kill()).await;
    backup.wait_until_saved(1, put(&server, "after", "1").await).await;
    until("all is saved", async || server.metric(UNSAVED) == 0.0).await;
    assert_eq!(backup.restored_state(&[]).await.texts(), ["after=1", "before=1"]);
}
