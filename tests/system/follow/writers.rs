//! Tests with several writers on one target. One writes, and the others wait without a watch.

use std::fs;

use decklog::internal::wire::KeyValue;

use super::{
    DOWNLOADS, Follower, LAST_SAVE, calls, check_unbroken, ctl, etcd_and_target, pass_raft_index, spans,
    start_load,
};
use crate::cluster::backup::outages::FAILURES;
use crate::cluster::backup::{Backup, pairs_at, put, state_of};
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const WRITING: &str = "decklog_backup_follower_writing";
const WAITING: &str = "waiting while another process writes the backup";

#[tokio::test]
async fn two_followers_take_over_from_each_other() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let _load = start_load(&source.channel);
    let (one, other) = tokio::join!(Follower::start(&backup, &url, &[]), Follower::start(&backup, &url, &[]));
    let (mut followers, mut revisions) = ([one, other], Vec::new());
    // The frozen follower wakes up with unsaved writes, and still takes itself for the writer.
    for signal in ["STOP", "KILL"] {
        until("one follower writes and watches", async || {
            followers.reverse();
            (followers[0].metric(WRITING).await, followers[1].metric(WRITING).await) == (1.0, 0.0)
                && source.metric("etcd_debugging_mvcc_watcher_total") == 1.0
        })
        .await;
        let [writing, waiting] = &mut followers;
        waiting.wait_for_log(WAITING).await;
        waiting.wait_for_status("/readyz", 200).await;
        writing.process.signal(signal);
        revisions.push(put(&source, "key", signal).await);
        waiting.wait_until_current().await;
        if signal == "STOP" {
            writing.process.signal("CONT");
        }
    }
    assert_eq!(calls(&source, "Snapshot").await, 1.0);
    check_unbroken(&backup, &source.channel, &revisions).await;
}

/// A save fsyncs the segment's file, publishes it, and fsyncs its directory. If only the last step fails, the segment
/// exists although the save has failed, as it does when a response from S3 is lost.
#[tokio::test]
async fn a_segment_from_a_failed_save_is_not_mistaken_for_another_writer() {
    let Some((source, url, mut backup)) = etcd_and_target().await else { return };
    let library = library_or_skip("a follower with failing fsyncs", "bad_disk", backup.dir.path());
    let Some(library) = library else { return };
    backup.variables = bad_disk::variables(&library, backup.dir.path());
    let (follower, _load) = (Follower::start(&backup, &url, &[]).await, start_load(&source.channel));
    // Every save now fails. The first may fail at its file, but each later one fails at its directory.
    bad_disk::inject(backup.dir.path(), "sync-error every 2", "backup/timeline-1/log");
    let during = put(&source, "key", "during").await;
    until("two saves fail", async || follower.metric(FAILURES).await >= 2.0).await;
    backup.wait_until_saved(1, during).await;
    bad_disk::clear(backup.dir.path());
    let after = put(&source, "key", "after").await;
    follower.wait_until_current().await;
    assert!(!follower.log().contains(WAITING));
    assert_eq!(calls(&source, "Watch").await, 1.0);
    follower.stop().await;
    check_unbroken(&backup, &source.channel, &[during, after]).await;
}

/// A member numbers its entries by raft index, so a follower must not continue a member's timeline.
#[tokio::test]
async fn a_follower_waits_for_a_member_and_then_starts_a_timeline() {
    let (backup, plain) = (Backup::in_dir(), Launch::new(decklog_program(), &[]));
    let mut writing = plain.clone();
    backup.enable(&mut writing);
    let mut source = Server::launch(writing.clone()).await;
    let _load = start_load(&source.channel);
    backup.wait_until_saved(1, put(&source, "key", "first").await).await;
    let follower = Follower::start(&backup, &plain.client_url(), &[]).await;
    follower.wait_for_log(WAITING).await;
    let by_member = put(&source, "key", "member").await;
    backup.wait_until_saved(1, by_member).await;
    assert_eq!(follower.metric(LAST_SAVE).await, 0.0);
    assert_eq!((follower.metric(WRITING).await, follower.metric(DOWNLOADS).await), (0.0, 0.0));
    check_unbroken(&backup, &source.channel, &[by_member]).await;

    source.stop().await;
    source = Server::launch(plain).await;
    follower.wait_until_current().await;
    let by_follower = put(&source, "key", "follower").await;
    follower.wait_until_current().await;
    assert_eq!(spans(&backup).await.len(), 2);

    // The member may resume either timeline, after a gap.
    source.stop().await;
    source = Server::launch(writing).await;
    assert!(source.wait_for_log("wrote a full backup").await);
    let last = put(&source, "key", "member again").await;
    follower.stop().await;
    let expected = [pairs_at(&source.channel, by_follower).await, pairs_at(&source.channel, last).await];
    source.stop().await;
    backup.verify().await.succeeds_with(&["intact"]);
    for (revision, expected) in [by_follower, last].into_iter().zip(expected) {
        let mut restored = restored_in_each_timeline(&backup, revision).await;
        restored.dedup();
        assert_eq!(restored, [expected.expect("the source responds")]);
    }
}

/// A clone has the same cluster ID. Its advancing timeline must not make the original's follower wait and be ready.
#[tokio::test]
async fn a_follower_does_not_rely_on_the_backup_of_a_clone() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let clone = empty_clone(&source).await;
    let (follower, _load) = (Follower::start(&backup, &url, &[]).await, start_load(&clone.channel));
    put(&source, "key", "first").await;
    follower.wait_until_current().await;
    let _of_clone = Follower::start(&backup, &clone.launch.client_url(), &[]).await;

    // After a reconnect, the follower finds that the clone has the newest timeline.
    let source = Server::launch(source.kill()).await;
    let last = put(&source, "key", "last").await;
    follower.wait_until_current().await;
    assert!(restored_in_each_timeline(&backup, last).await.contains(&state_of(&source).await.pairs));
}

/// At first, the clone's history extends that of the idle original, so no comparison can tell them apart.
#[tokio::test]
async fn a_running_follower_keeps_its_timeline_despite_the_backup_of_a_clone() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let clone = empty_clone(&source).await;
    assert_eq!(put(&source, "key", "shared").await, put(&clone, "key", "shared").await);
    let follower = Follower::start(&backup, &url, &[]).await;
    let mut of_clone = Follower::start(&backup, &clone.launch.client_url(), &[]).await;
    put(&clone, "key", "clone").await;
    of_clone.wait_for_log(WAITING).await;
    of_clone.wait_for_status("/readyz", 503).await;
    assert_eq!(backup.restored_state(&[]).await.texts(), ["key=shared"]);

    put(&source, "key", "original").await;
    of_clone.wait_until_current().await;
    follower.stop().await;
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["key=original"]);
    assert_eq!(backup.restored_state(&["--timeline=2"]).await.texts(), ["key=clone"]);
}

/// In a restore drill, the clone is ahead of the original. Its writes must stay out of the original's timeline.
#[tokio::test]
async fn an_abandoned_timeline_is_not_continued_by_the_backup_of_a_clone() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let clone = empty_clone(&source).await;
    assert_eq!(put(&source, "key", "shared").await, put(&clone, "key", "shared").await);
    let follower = Follower::start(&backup, &url, &[]).await;
    let mut of_clone = Follower::start(&backup, &clone.launch.client_url(), &[]).await;
    put(&clone, "key", "clone").await;
    of_clone.wait_for_status("/readyz", 503).await;
    follower.wait_until_current().await;
    follower.stop().await;
    of_clone.wait_until_current().await;
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["key=shared"]);
    assert_eq!(backup.restored_state(&["--timeline=2"]).await.texts(), ["key=clone"]);
}

/// Only the running follower has the compacted revisions, so a takeover would lose them.
#[tokio::test]
async fn a_new_follower_waits_instead_of_causing_a_gap() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let (running, _load) = (Follower::start(&backup, &url, &[]).await, start_load(&source.channel));
    running.wait_until_current().await;
    let unsaved = put(&source, "key", "unsaved").await;
    ctl(&source, &format!("compact {unsaved}")).await;
    let new = Follower::start(&backup, &url, &[]).await;
    new.wait_for_log(WAITING).await;
    running.wait_until_current().await;
    check_unbroken(&backup, &source.channel, &[unsaved]).await;
}

/// While the target refuses writes, the writer seems to have stopped. The waiting follower can write again first.
#[tokio::test]
async fn a_waiting_follower_lets_the_writer_save_its_buffer_after_an_outage() {
    let Some((source, url, mut backup)) = etcd_and_target().await else { return };
    let library = library_or_skip("followers with a read-only target", "bad_disk", backup.dir.path());
    let Some(library) = library else { return };
    let disks = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let first = put(&source, "key", "saved").await;
    backup.variables = bad_disk::variables(&library, disks[0].path());
    let writer = Follower::start(&backup, &url, &[]).await;
    backup.variables = bad_disk::variables(&library, disks[1].path());
    let waiting = Follower::start(&backup, &url, &[]).await;
    waiting.wait_for_log(WAITING).await;

    waiting.process.signal("STOP");
    for disk in &disks {
        bad_disk::inject(disk.path(), "read-only", &backup.url);
    }
    until("a save fails", async || writer.metric(FAILURES).await > 0.0).await;
    let events = || source.metric("etcd_debugging_mvcc_events_total");
    let sent = events();
    put(&source, "key", "compacted").await;
    let last = put(&source, "key", "last").await;
    until("etcd has sent both events", async || events() >= sent + 2.0).await;
    ctl(&source, &format!("compact {last}")).await;
    waiting.process.signal("CONT");
    until("the takeover fails", async || waiting.metric(FAILURES).await > 0.0).await;

    bad_disk::clear(disks[1].path());
    until("the waiting follower has written its claim", async || {
        let mut entries = fs::read_dir(backup.path("timeline-1")).expect("the timeline exists").flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with("catch-up-"))
    })
    .await;
    bad_disk::clear(disks[0].path());
    backup.wait_until_saved(1, last).await;
    assert_eq!(spans(&backup).await, [[first..=last]]);
}

/// Starts a separate etcd with the same cluster ID, whose raft index stays above that of `source`.
async fn empty_clone(source: &Server) -> Server {
    let mut launch = Launch::new(&source.launch.program, &[]);
    launch.more_flags.extend(source.launch.args().into_iter().filter(|arg| arg.starts_with("--initial-")));
    let clone = Server::launch(launch).await;
    pass_raft_index(&clone, 100).await;
    clone
}

/// Restores a revision from each timeline that has it.
async fn restored_in_each_timeline(backup: &Backup, revision: i64) -> Vec<Vec<KeyValue>> {
    let mut restored = Vec::new();
    for (timeline, spans) in (1..).zip(spans(backup).await) {
        if spans.iter().any(|span| span.contains(&revision)) {
            let flags = ["--timeline", &timeline.to_string(), "--revision", &revision.to_string()];
            restored.push(backup.restored_state(&flags).await.pairs);
        }
    }
    restored
}
