//! Tests the edge cases of a follower's restart. `resume` covers the general rules.

use std::fs;
use std::ops::RangeInclusive;

use futures_util::{StreamExt, stream};

use super::{
    DOWNLOAD_LIMIT, Follower, LONG_TIMEOUTS, MISMATCH, calls, check_unbroken, ctl, etcd_and_target,
    pass_raft_index, spans, status,
};
use crate::cluster::backup::{Backup, put, state_of};
use crate::support::server::Server;
use crate::support::until::{until, until_within};

const BACKLOG: i64 = 300;

/// A follower compares only the last 100 revisions when it resumes.
#[tokio::test]
async fn the_next_full_backup_reveals_an_early_fork() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let write_history = async |source: &Server, early_value: &'static str| {
        let mut last = put(source, "early", early_value).await;
        for _ in 0..100 {
            last = put(source, "late", "same").await;
        }
        last
    };
    let follower = Follower::start(&backup, &url, &[]).await;
    let head = write_history(&source, "original").await;
    follower.stop().await;
    let (index, launch) = (status(&source).await.raft_index, source.kill());
    fs::remove_dir_all(launch.data_dir()).expect("the directory exists");
    let source = Server::launch(launch).await;
    assert_eq!(write_history(&source, "forked").await, head);
    pass_raft_index(&source, index).await;

    let follower = Follower::start(&backup, &url, &[]).await;
    follower.wait_until_current().await;
    check_unbroken(&backup, &source.channel, &[]).await;
    assert_eq!(follower.metric(MISMATCH).await, 0.0);
    backup.run(&["backup", "request-base", "URL"]).await.succeeds_with(&[]);
    until_within(DOWNLOAD_LIMIT, "a mismatch is reported", async || follower.metric(MISMATCH).await == 1.0)
        .await;
    backup.verify().await.fails_with(&["its segments do not match the hash"]);
    assert_eq!(backup.restored_state(&[]).await, state_of(&source).await);
}

/// Without a change log, a follower compares the keys of its full backup, which cannot show the last revision here.
#[tokio::test]
async fn a_fork_at_a_deletion_before_the_full_backup_is_not_continued() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    put(&source, "deleted", "shared").await;
    let head = put(&source, "kept", "shared").await + 1;
    ctl(&source, "del deleted").await;
    Follower::start(&backup, &url, &[]).await.stop().await;
    let (index, launch) = (status(&source).await.raft_index, source.kill());
    fs::remove_dir_all(launch.data_dir()).expect("the directory exists");
    let source = Server::launch(launch).await;
    put(&source, "deleted", "shared").await;
    put(&source, "kept", "shared").await;
    assert_eq!(put(&source, "fork", "first").await, head);
    let last = put(&source, "fork", "second").await;
    pass_raft_index(&source, index).await;

    Follower::start(&backup, &url, &[]).await.stop().await;
    assert_eq!(backup.restored_state(&[]).await, state_of(&source).await);
    assert_eq!(spans(&backup).await, [[head..=head, last..=last]]);
}

#[tokio::test]
async fn an_idle_source_whose_last_write_was_a_deletion_is_continued() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let head = put(&source, "deleted", "value").await + 1;
    ctl(&source, "del deleted").await;
    Follower::start(&backup, &url, &[]).await.stop().await;
    let follower = Follower::start(&backup, &url, &[]).await;
    let last = put(&source, "key", "last").await;
    follower.stop().await;
    assert_eq!((spans(&backup).await, calls(&source, "Snapshot").await), (vec![vec![head..=last]], 1.0));
}

/// Some etcd versions omit the compacted deletion from a watch, which must not count as another history.
#[tokio::test]
async fn a_compacted_deletion_at_the_head_starts_no_timeline() {
    tokio::join!(check_compacted_deletion(&[]), check_compacted_deletion(&["unsaved"]));
}

/// Writes `later_keys` between the compaction and the restart. Without any, the new watch may stay silent.
async fn check_compacted_deletion(later_keys: &[&'static str]) {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let first = put(&source, "kept", "value").await;
    let follower = Follower::start(&backup, &url, &[]).await;
    let head = put(&source, "deleted", "value").await + 1;
    ctl(&source, "del deleted").await;
    follower.stop().await;
    assert_eq!(spans(&backup).await, [[first..=head]]);
    let mut states = vec![(head, state_of(&source).await)];
    ctl(&source, &format!("compact --physical {head}")).await;
    for key in later_keys {
        states.push((put(&source, *key, "value").await, state_of(&source).await));
    }

    // The follower waits twice this long for a silent watch.
    let mut follower = Follower::spawn(&backup, &url, &["--dial-timeout=30s", "--command-timeout=8s"]);
    follower.wait_for_status("/readyz", 200).await;
    let last = put(&source, "kept", "last").await;
    states.push((last, state_of(&source).await));
    follower.stop().await;
    let found = spans(&backup).await;
    assert!(found == [[first..=last]] || found == [[first..=head, last - 1..=last]], "{found:?}");
    backup.verify().await.succeeds_with(&["intact"]);
    for (revision, state) in states {
        assert_eq!(
            backup.restored_state(&["--revision", &revision.to_string()]).await,
            state,
            "at {revision}"
        );
    }
}

/// A restarted follower waits 6 s before its first segment, in case another process is writing.
#[tokio::test]
async fn sigterm_before_the_first_segment_saves_the_received_writes() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    put(&source, "key", "first").await;
    Follower::start(&backup, &url, &[]).await.stop().await;
    let (missed, watches) = (put(&source, "key", "missed").await, calls(&source, "Watch").await);
    let follower = Follower::spawn(&backup, &url, &LONG_TIMEOUTS);
    until("the watch starts", async || calls(&source, "Watch").await > watches).await;
    let last = put(&source, "key", "last").await;
    assert!(!follower.log().contains("started the continuous backup"), "the follower has already saved");
    follower.stop().await;
    check_unbroken(&backup, &source.channel, &[missed, last]).await;
}

/// A large backlog can crash each member that loads it, so only one process may request it.
#[tokio::test]
async fn followers_that_start_together_catch_up_once() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let last = *write_backlog(&source, &url, &backup).await.end();
    let (one, other) = tokio::join!(Follower::start(&backup, &url, &[]), Follower::start(&backup, &url, &[]));
    check_backlog_was_sent_once(&source);
    tokio::join!(one.stop(), other.stop());
    check_unbroken(&backup, &source.channel, &[last - BACKLOG / 2, last]).await;
}

#[tokio::test]
async fn a_follower_that_is_killed_while_catching_up_leaves_a_gap() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let (first, last) = write_backlog(&source, &url, &backup).await.into_inner();
    let killed = Follower::spawn(&backup, &url, &LONG_TIMEOUTS);
    until("etcd sends the backlog", async || sent_events(&source) >= BACKLOG).await;
    drop(killed);
    Follower::start(&backup, &url, &[]).await.stop().await;
    check_backlog_was_sent_once(&source);
    assert_eq!(spans(&backup).await, [[first..=first, last..=last]]);
}

/// Starts a backup, and then writes `BACKLOG` revisions without a follower. Returns the revisions from the saved one on.
async fn write_backlog(source: &Server, url: &str, backup: &Backup) -> RangeInclusive<i64> {
    let first = put(source, "key", "saved").await;
    Follower::start(backup, url, &[]).await.stop().await;
    stream::iter(0..BACKLOG).for_each_concurrent(50, async |_| _ = put(source, "key", "missed").await).await;
    first..=first + BACKLOG
}

fn check_backlog_was_sent_once(source: &Server) {
    let sent = sent_events(source);
    assert!((BACKLOG..2 * BACKLOG).contains(&sent), "etcd has sent {sent} events");
}

fn sent_events(source: &Server) -> i64 {
    source.metric("etcd_debugging_mvcc_events_total") as i64
}
