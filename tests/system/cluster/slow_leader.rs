//! Tests a leader whose disk is slow but does not stall. `bad_disk.c` delays each of the member's fsyncs.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::cluster::members::{Cluster, Options};
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::until::until;

const TRANSFER_LOG: &str = "this leader's disk is much slower than a follower's";
/// A leader transfers its leadership only after it has been slow for ten election timeouts.
const TRANSFER_DELAY: Duration = Duration::from_secs(6);

async fn start_cluster(library: &Path) -> Cluster {
    Cluster::start_customized(3, Options::with_flags(&["--election-timeout=600"]), |_, launch| {
        launch.variables = bad_disk::variables(library, launch.folder.path());
    })
    .await
}

fn slow_down(cluster: &Cluster, member: usize) {
    bad_disk::inject(cluster.work_dir(member), "slow-sync", "data");
}

/// Writes at member 0 until it logs a leadership transfer because of its slow disk, and returns that line. Makes member
/// 0 the leader before each write, because a busy machine may elect another member.
async fn write_until_transfer(cluster: &Cluster) -> String {
    until("the slow leader hands over", async || {
        cluster.transfer_leadership_to(0).await;
        cluster.put_at(0, "key", "value").await;
        cluster.log(0).contains(TRANSFER_LOG)
    })
    .await;
    cluster.log(0).lines().find(|line| line.contains(TRANSFER_LOG)).expect("it was found").to_owned()
}

#[tokio::test]
async fn a_slow_leader_transfers_to_the_fast_follower() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let test = "a_slow_leader_transfers_to_the_fast_follower";
    let Some(library) = library_or_skip(test, "bad_disk", directory.path()) else { return };
    let cluster = start_cluster(&library).await;
    cluster.transfer_leadership_to(0).await;
    (0..2).for_each(|member| slow_down(&cluster, member));
    let started = Instant::now();
    let line = write_until_transfer(&cluster).await;
    assert!(started.elapsed() > TRANSFER_DELAY * 3 / 4, "the leader gave up after {:?}", started.elapsed());
    assert!(line.contains(&format!("{:x}", cluster.id(2))), "{line}");
    until("the fast member leads", async || {
        cluster.put_at(2, "key", "value").await;
        cluster.leader_known_to(2).await == 2
    })
    .await;
    cluster.wait_until_equal().await;
}
