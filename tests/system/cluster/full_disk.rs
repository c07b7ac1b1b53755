//! Tests a member whose disk is full. The other members continue. To clients, the member appears to be down until it
//! has free space again.

use std::error::Error;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{DeleteRangeRequest, MoveLeaderRequest, PutRequest};
use tonic::Status;

use crate::cluster::degraded::get;
use crate::cluster::doctor::{ctl, decklog};
use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::cluster::recorder::is_expected;
use crate::support::small_disk::SmallDisk;
use crate::support::until::until;

const FULL_MEMBER: usize = 0;
const OTHER_MEMBER: usize = 1;
const THIRD_MEMBER: usize = 2;
const VALUE_BYTES: usize = 1 << 20;
/// More large writes than fit on the small disk.
const MAX_WRITES: usize = 400;

async fn put_large(cluster: &Cluster, member: usize) -> Result<(), Status> {
    let value = vec![7; VALUE_BYTES].into();
    let request = PutRequest { key: "large".into(), value, ..PutRequest::default() };
    KvClient::new(channel(&cluster.urls()[member])).put(request).await.map(drop)
}

/// Writes through one member until the small disk is full.
async fn fill(cluster: &Cluster, member: usize) {
    cluster.disk(FULL_MEMBER).expect("the member has a small disk").fill();
    for _ in 0..MAX_WRITES {
        if cluster.is_disk_full(FULL_MEMBER) {
            return;
        }
        if let Err(status) = put_large(cluster, member).await {
            assert!(is_expected(&status), "{status}");
        }
    }
    panic!("{MAX_WRITES} writes did not fill the small disk");
}

async fn wait_for_refusal(cluster: &Cluster) {
    until("the member sends its clients away", async || {
        put_large(cluster, FULL_MEMBER).await.is_err_and(|status| status.source().is_some())
            && get(cluster, FULL_MEMBER, "/readyz").body.contains("has no space")
    })
    .await;
}

async fn put_small(cluster: &Cluster, member: usize) -> Result<(), Status> {
    let request = PutRequest { key: "key".into(), value: "small".into(), ..PutRequest::default() };
    KvClient::new(channel(&cluster.urls()[member])).put(request).await.map(drop)
}

/// Writes while another member leads. On a busy machine, the member with the full disk may be elected again.
async fn put_through_other_leader(cluster: &Cluster) {
    until("the others accept a write", async || {
        cluster.transfer_leadership_to(OTHER_MEMBER).await;
        put_small(cluster, OTHER_MEMBER).await.is_ok()
    })
    .await;
}

/// Frees space, and waits until the member accepts writes again.
async fn free_space(cluster: &Cluster) {
    cluster.disk(FULL_MEMBER).expect("the member has a small disk").free_space();
    until("the member accepts a write", async || put_small(cluster, FULL_MEMBER).await.is_ok()).await;
}

#[tokio::test]
async fn a_member_recovers_from_a_full_disk() {
    let options = Options { small_disk: Some(FULL_MEMBER), ..Options::with_flags(&[]) };
    let mut cluster = Cluster::start_with(3, options).await;
    if cluster.disk(FULL_MEMBER).is_none() {
        return; // reported as skipped
    }
    // The member with the full disk follows.
    cluster.transfer_leadership_to(OTHER_MEMBER).await;
    fill(&cluster, OTHER_MEMBER).await;
    for _ in 0..10 {
        put_through_other_leader(&cluster).await;
    }
    wait_for_refusal(&cluster).await;
    free_space(&cluster).await;
    // The member with the full disk leads. It transfers its leadership, and then rejects its clients.
    cluster.transfer_leadership_to(FULL_MEMBER).await;
    fill(&cluster, FULL_MEMBER).await;
    wait_for_refusal(&cluster).await;
    put_through_other_leader(&cluster).await;
    free_space(&cluster).await;
    assert!(!cluster.has_exited(FULL_MEMBER), "the member ended: {}", cluster.log(FULL_MEMBER));
    cluster.wait_until_equal().await;
}

/// The leader relies on the frozen follower's last disk health report for one election timeout. During that time,
/// writes can commit only through the follower with the full disk.
#[tokio::test]
async fn deletions_commit_while_one_follower_is_frozen_and_the_other_is_full() {
    let flags = ["--election-timeout=3000"];
    let cluster =
        Cluster::start_with(3, Options { small_disk: Some(FULL_MEMBER), ..Options::with_flags(&flags) })
            .await;
    let Some(disk) = cluster.disk(FULL_MEMBER) else {
        return; // reported as skipped
    };
    cluster.transfer_leadership_to(OTHER_MEMBER).await;
    cluster.signal(THIRD_MEMBER, "STOP");
    disk.fill();
    let refusal = loop {
        if let Err(status) = put_large(&cluster, OTHER_MEMBER).await {
            break status;
        }
    };
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
    let request = DeleteRangeRequest { key: "large".into(), ..DeleteRangeRequest::default() };
    let mut client = KvClient::new(channel(&cluster.urls()[OTHER_MEMBER]));
    retry_until_ok(async || client.delete_range(request.clone()).await).await;
}

/// The leader refuses forwarded writes during the transfer, and the follower retries each of them every 20 ms.
#[tokio::test]
async fn a_leadership_transfer_to_a_dead_member_takes_no_disk_space() {
    let (leader, follower, dead) = (0, 1, 2);
    let mut cluster = Cluster::start_with(3, Options::with_flags(&["--election-timeout=3000"])).await;
    cluster.transfer_leadership_to(leader).await;
    cluster.kill(dead);
    let request = MoveLeaderRequest { target_id: cluster.id(dead) };
    let mut client = MaintenanceClient::new(channel(&cluster.urls()[leader]));
    let transfer = tokio::spawn(async move { client.move_leader(request).await });
    until("a write has waited for the end of the transfer", async || {
        cluster.put_at(follower, "large", vec![7; VALUE_BYTES]).await;
        cluster.log(leader).contains("refused proposals from other members")
    })
    .await;
    transfer.abort();
    let files = std::fs::read_dir(cluster.data_dir(leader).join("member/wal")).expect("the WAL exists");
    let spares =
        files.flatten().filter(|file| file.path().extension().is_some_and(|ending| ending == "spare"));
    let bytes: u64 = spares.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum();
    assert!(bytes <= 3 * (16 << 20), "the spare segments take {bytes} bytes");
}

/// The old store has 30 MiB of dead bytes, too few for the cleaner to reclaim. The snapshot fits only after a
/// defragmentation has freed them.
#[tokio::test]
async fn a_member_without_space_for_a_snapshot_logs_a_working_remedy() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let Some(disk) = SmallDisk::mount("no room for a snapshot", &dir.path().join("disk"), 500) else {
        return;
    };
    let data_dir = format!("--data-dir={}", disk.path.join("data").display());
    let mut cluster =
        Cluster::prepare(3, Options::with_flags(&["--snapshot-catchup-entries=5"]), |_, _| ()).await;
    cluster.add_flags(FULL_MEMBER, &[&data_dir]);
    cluster.launch_all().await;
    let mut revision = 0;
    for key in (0..100).chain((0..90).step_by(3)) {
        revision = cluster.put_at(OTHER_MEMBER, format!("key {key}"), vec![7; VALUE_BYTES]).await;
    }
    ctl(&cluster.urls()[FULL_MEMBER], &format!("compaction --physical {revision}")).await;
    cluster.stop(FULL_MEMBER).await;
    disk.fill_except(96 << 20);
    // After a compaction, the stores have all entries, so the raft logs can be truncated.
    for _ in 0..2 {
        for _ in 0..20 {
            revision = cluster.put_at(OTHER_MEMBER, "small", "value").await;
        }
        ctl(&cluster.urls()[cluster.leader().await], &format!("compaction --physical {revision}")).await;
    }
    let refusing = cluster.spawn(FULL_MEMBER);
    cluster.wait_for_log(FULL_MEMBER, "decklog utl defrag --data-dir").await;
    drop(refusing);
    let defragmented = decklog(&format!("utl defrag {data_dir}")).await;
    assert_eq!(defragmented.code, Some(0), "{defragmented:?}");
    cluster.launch(FULL_MEMBER).await;
    cluster.wait_until_equal().await;
}
