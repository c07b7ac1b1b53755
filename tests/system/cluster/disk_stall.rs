//! Tests stalled disks, for which `bad_disk.c` blocks one member's fsyncs. A leader with a stalled disk must not block
//! the cluster.

use std::path::Path;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest};
use tonic::Request;

use crate::cluster::members::{Cluster, Options, channel};
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::until::{until, wait_for_within};

/// How long to wait for one leadership transfer. After that, the test stalls the disk again to trigger another.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a cluster in which any member's fsyncs can be blocked.
async fn start_cluster(library: &Path) -> Cluster {
    Cluster::start_customized(3, Options::default(), |_, launch| {
        launch.variables = bad_disk::variables(library, launch.folder.path());
    })
    .await
}

fn stall(cluster: &Cluster, member: usize) {
    bad_disk::inject(cluster.work_dir(member), "hanging-sync", "data");
}

fn end_stall(cluster: &Cluster, member: usize) {
    bad_disk::clear(cluster.work_dir(member));
}

/// Sends a write, which makes the member fsync its WAL. Does not wait for the response.
fn send_write(cluster: &Cluster, member: usize) {
    let mut client = KvClient::new(channel(&cluster.urls()[member]));
    let request = PutRequest { key: "stalled".into(), ..PutRequest::default() };
    tokio::spawn(async move { drop(client.put(request).await) });
}

#[tokio::test]
async fn a_leader_with_a_stalled_disk_is_replaced() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let test = "a_leader_with_a_stalled_disk_is_replaced";
    let Some(library) = library_or_skip(test, "bad_disk", directory.path()) else { return };
    let mut cluster = start_cluster(&library).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    stall(&cluster, leader);
    send_write(&cluster, leader);
    // The two followers elect a new leader and continue, while the old leader's fsync is still blocked.
    until("the others elect another leader", async || {
        let known = cluster.status(follower).await.leader;
        known != 0 && known != cluster.id(leader)
    })
    .await;
    cluster.put_at(follower, "key", "value").await;
    // The stalled member no longer reports itself as the leader, but still accepts requests with `hasleader`.
    until("the stalled leader steps down", async || cluster.status(leader).await.leader == 0).await;
    let mut request =
        Request::new(RangeRequest { key: "key".into(), serializable: true, ..Default::default() });
    request.metadata_mut().insert("hasleader", "true".parse().expect("the value is ASCII"));
    KvClient::new(channel(&cluster.urls()[leader])).range(request).await.expect("the member is merely slow");
    until("the member logs the stall", async || cluster.log(leader).contains("consensus waits for the disk"))
        .await;
    end_stall(&cluster, leader);
    until("the member follows the new leader", async || cluster.status(leader).await.leader != 0).await;
    cluster.put_at(leader, "key", "again").await;
    check_transfer_after_stall(&mut cluster, follower, other).await;
    cluster.launch_all().await;
    cluster.wait_until_equal().await;
}

/// Checks that a leader transfers its leadership once its disk stall is over. One member is down, so no new leader can
/// be elected during the stall.
async fn check_transfer_after_stall(cluster: &mut Cluster, follower: usize, other: usize) {
    let leader = cluster.leader().await;
    let down = if leader == other { follower } else { other };
    let follower = 3 - leader - down;
    cluster.kill(down);
    let mut stalls = 0;
    loop {
        stalls += 1;
        // On a busy machine the follower may have taken over meanwhile.
        cluster.transfer_leadership_to(leader).await;
        stall(cluster, leader);
        send_write(cluster, leader);
        until("the stalled leader steps down", async || cluster.status(leader).await.leader == 0).await;
        end_stall(cluster, leader);
        let taken_over = wait_for_within(TRANSFER_TIMEOUT, async || {
            (cluster.status(leader).await.leader == cluster.id(follower)).then_some(())
        });
        if taken_over.await.is_some() {
            break;
        }
        // On a busy machine the transfer may have failed.
        assert!(stalls < 10, "the leader kept its leadership after {stalls} stalls");
    }
    let log = cluster.log(leader);
    assert!(
        log.contains("transferring leadership") || log.contains("consensus stalled"),
        "the leader did not log the transfer: {log}"
    );
}
