//! Tests that a member that was down catches up from its peers' WALs once the peers no longer have the entries in
//! memory. A *kept* segment (`*.kept`) is a WAL segment that is retained only for lagging members.

use std::fs;
use std::path::PathBuf;

use crate::cluster::degraded::get;
use crate::cluster::members::{Acknowledged, Cluster, Options};
use crate::support::until::until;

/// With this limit, 8 MiB of entries stay in memory.
const LITTLE_MEMORY: &str = "--memory-limit=256MiB";
const SNAPSHOT: &str = "receiving a snapshot";

fn has_kept_segments(cluster: &Cluster, member: usize) -> bool {
    !kept_segments(cluster, member).is_empty()
}

fn kept_segments(cluster: &Cluster, member: usize) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.data_dir(member).join("member/wal")).expect("the log exists");
    files.flatten().map(|file| file.path()).filter(|path| path.extension() == Some("kept".as_ref())).collect()
}

/// Kills member 2, and writes until both other members have WAL segments that only member 2 needs.
async fn write_without_member_2(cluster: &mut Cluster) -> Acknowledged {
    cluster.transfer_leadership_to(0).await;
    cluster.put_at(2, "before", "value").await;
    cluster.wait_until_equal().await;
    cluster.kill(2);
    let mut acknowledged = Acknowledged::new();
    for number in 0..40 {
        let key = format!("key {number}");
        acknowledged.insert(key.clone(), cluster.put_at(0, key, vec![b'v'; 1 << 20]).await);
    }
    until("segments are kept", async || (0..2).all(|member| has_kept_segments(cluster, member))).await;
    acknowledged
}

#[tokio::test]
async fn a_restarted_follower_sends_retained_entries_to_a_lagging_member() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[LITTLE_MEMORY])).await;
    let acknowledged = write_without_member_2(&mut cluster).await;
    // After these restarts, only member 1 can lead, and it knows its retained segments only from their file names.
    cluster.kill(0);
    cluster.kill(1);
    cluster.launch_members(&[1, 2]).await;
    cluster.check_members(&[1, 2], &acknowledged).await;
    assert!(!cluster.log(2).contains(SNAPSHOT), "{}", cluster.log(2));
    cluster.launch(0).await;
    cluster.wait_until_equal().await;
    until("members in sync keep nothing", async || (0..3).all(|member| !has_kept_segments(&cluster, member)))
        .await;
}

#[tokio::test]
async fn kept_segments_may_be_deleted() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&[LITTLE_MEMORY])).await;
    let acknowledged = write_without_member_2(&mut cluster).await;
    for path in (0..2).flat_map(|member| kept_segments(&cluster, member)) {
        fs::remove_file(path).expect("the segment is kept");
    }
    cluster.launch(2).await;
    let keeps_nothing =
        |member| get(&cluster, member, "/metrics").body.contains("decklog_log_kept_bytes 0\n");
    until("the deleted segments are forgotten", async || (0..2).all(keeps_nothing)).await;
    cluster.check(&acknowledged).await;
}
