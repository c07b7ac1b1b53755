//! Tests that a degraded member, whose disk is full or stalled, does not lead while another member can.

mod clients;
mod late;
mod slow;

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::{DeleteRangeRequest, PutRequest};
use tempfile::TempDir;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::cluster::members::{Acknowledged, Cluster, Options, channel, retry_until_ok};
use crate::support::bad_disk;
use crate::support::http_client::{self, HttpResponse};
use crate::support::libraries::library_or_skip;
use crate::support::scrape::Scrape;
use crate::support::small_disk::SmallDisk;
use crate::support::transfers::try_transfer;
use crate::support::until::until;

const STORE_FULL: &str = "the disk holding the store has no space";
const WAL_FULL: &str = "the disk holding the WAL has no space";

/// A cluster whose first members have small disks. The fields are dropped in declaration order, so the members stop
/// before their disks are unmounted.
struct SmallDiskCluster {
    cluster: Cluster,
    disks: Vec<SmallDisk>,
    dir: TempDir,
}

impl SmallDiskCluster {
    /// Starts three members, and gives the first `count` a small disk for the directory that `flag` sets.
    async fn start(flag: &str, count: usize) -> Option<Self> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mount =
            |member: usize| SmallDisk::mount("unfit members", &dir.path().join(member.to_string()), 200);
        let disks: Vec<_> = (0..count).map(mount).collect::<Option<_>>()?;
        let cluster = Cluster::start_customized(3, Options::default(), |member, launch| {
            launch
                .more_flags
                .extend(disks.get(member).map(|disk| format!("{flag}={}/files", disk.path.display())));
        });
        Some(Self { cluster: cluster.await, disks, dir })
    }

    /// Fills the disks while member 0 leads, and writes through member 2 until each affected member logs `cause`.
    async fn fill(&self, cause: &str) -> Acknowledged {
        self.cluster.transfer_leadership_to(0).await;
        self.disks.iter().for_each(SmallDisk::fill);
        let mut acknowledged = Acknowledged::new();
        until("the disks are found full", async || {
            let key = format!("key {}", acknowledged.len());
            acknowledged.extend(put(&self.cluster, 2, &key, 1 << 20).await.map(|revision| (key, revision)));
            let has_noticed = |member| self.cluster.log(member).contains(cause);
            if !has_noticed(0) {
                // A busy machine may have elected another member, and only a leader detects that its WAL is full.
                drop(move_leader(&self.cluster, 0).await);
            }
            (0..self.disks.len()).all(has_noticed)
        })
        .await;
        acknowledged
    }
}

fn port(cluster: &Cluster, member: usize) -> u16 {
    let port = cluster.urls()[member].rsplit(':').next().and_then(|port| port.parse().ok());
    port.expect("the URL has a port")
}

pub fn get(cluster: &Cluster, member: usize, path: &str) -> HttpResponse {
    http_client::get(port(cluster, member), path)
}

async fn put(cluster: &Cluster, member: usize, key: &str, bytes: usize) -> Result<i64, Status> {
    let request =
        PutRequest { key: key.to_owned().into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    let response = KvClient::new(channel(&cluster.urls()[member])).put(request).await?;
    Ok(response.into_inner().header.expect("the response has a header").revision)
}

async fn move_leader(cluster: &Cluster, to: usize) -> Result<(), Status> {
    try_transfer(channel(&cluster.urls()[cluster.leader().await]), cluster.id(to)).await
}

/// Checks that member 0 reports its disk fault in its log output, `/readyz` and metrics, and that another member leads
/// and accepts writes.
async fn assert_replaced(cluster: &Cluster, cause: &str, labels: [&str; 2]) {
    cluster.wait_for_log(0, cause).await;
    until("another member leads", async || cluster.leader().await != 0).await;
    let ready = get(cluster, 0, "/readyz");
    assert_eq!((ready.status, ready.body), (503, format!("[-]disk failed: {cause}\n\n")));
    let metrics = Scrape::parse(&get(cluster, 0, "/metrics").body);
    assert_eq!(metrics.value("decklog_unfit_to_lead", &[("disk", labels[0]), ("cause", labels[1])]), 1.0);
    for member in [1, 2] {
        cluster.put_at(member, "after", "value").await;
    }
}

#[tokio::test]
async fn a_leader_with_a_full_store_transfers_leadership() {
    let Some(small) = SmallDiskCluster::start("--data-dir", 1).await else { return };
    let (cluster, acknowledged) = (&small.cluster, small.fill(STORE_FULL).await);
    assert_replaced(cluster, STORE_FULL, ["store", "full"]).await;
    let is_refused = |status: Status| status.message().contains("degraded by a disk fault and cannot lead");
    // Prevents this bug: a new leader had no disk health report yet, and assumed that the member was not degraded.
    until("even a new leader refuses the full member", async || {
        let other = if cluster.leader().await == 1 { 2 } else { 1 };
        cluster.transfer_leadership_to(other).await;
        try_transfer(channel(&cluster.urls()[other]), cluster.id(0)).await.is_err_and(is_refused)
    })
    .await;
    small.disks[0].free_space();
    cluster.wait_for_log(0, "is no longer degraded").await;
    cluster.transfer_leadership_to(0).await;
    cluster.check(&acknowledged).await;
}

#[tokio::test]
async fn a_leader_with_a_full_wal_transfers_leadership() {
    let Some(small) = SmallDiskCluster::start("--wal-dir", 1).await else { return };
    let acknowledged = small.fill(WAL_FULL).await;
    assert_replaced(&small.cluster, WAL_FULL, ["log", "full"]).await;
    small.disks[0].free_space();
    small.cluster.check(&acknowledged).await;
}

#[tokio::test]
async fn a_full_majority_refuses_writes_but_not_deletions() {
    for full in [2, 3] {
        let Some(small) = SmallDiskCluster::start("--data-dir", full).await else { return };
        let cluster = &small.cluster;
        small.fill(STORE_FULL).await;
        for member in 0..3 {
            let lacks_space = |status: Status| status.code() == Code::ResourceExhausted;
            until("writes are refused", async || {
                put(cluster, member, "key", 1).await.is_err_and(lacks_space)
            })
            .await;
            let mut kv = KvClient::new(channel(&cluster.urls()[member]));
            let request = DeleteRangeRequest { key: "key 0".into(), ..DeleteRangeRequest::default() };
            retry_until_ok(async || kv.delete_range(request.clone()).await).await;
        }
        // This thread forwards the traffic between the members and blocks during the probe, so exclude the check that
        // needs that traffic.
        let is_ready = |member| get(cluster, member, "/readyz?exclude=linearizable_read").status == 200;
        until("the leader stays ready", async || is_ready(cluster.leader().await)).await;
        small.disks.iter().for_each(SmallDisk::free_space);
        until("writes resume", async || put(cluster, 2, "key", 1).await.is_ok()).await;
        cluster.wait_until_equal().await;
    }
}

/// Makes a member's fsync calls in the directory `member/{subdir}` block until `bad_disk::end`.
fn stall(cluster: &Cluster, member: usize, subdir: &str) {
    bad_disk::inject(cluster.work_dir(member), "hanging-sync", &format!("data/member/{subdir}"));
}

async fn stallable_cluster(size: usize) -> Option<Cluster> {
    stallable_cluster_with(size, &["--memory-limit=256MiB"]).await
}

async fn stallable_cluster_with(size: usize, flags: &[&str]) -> Option<Cluster> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let library = library_or_skip("hanging disks", "bad_disk", dir.path())?;
    let cluster = Cluster::start_customized(size, Options::with_flags(flags), |_, launch| {
        launch.variables = bad_disk::variables(&library, launch.folder.path());
    });
    Some(cluster.await)
}

/// Stalls `subdir` on all members. Checks that each reports the stall in its log output, `/readyz` and metrics, and
/// that none becomes unhealthy and rejects clients. `disk` is the metric's label for that directory.
async fn check_stall_of_all(size: usize, subdir: &str, disk: &str) {
    let Some(cluster) = stallable_cluster(size).await else { return };
    let cause = format!("the disk holding the {} is stalled", disk.replace("log", "WAL"));
    (0..size).for_each(|member| stall(&cluster, member, subdir));
    for member in 0..size {
        until("the member names the cause", async || {
            drop(timeout(Duration::from_secs(1), put(&cluster, member, "key", 1 << 20)).await);
            cluster.log(member).contains(&format!(r#""cause":"{cause}""#))
        })
        .await;
        assert!(get(&cluster, member, "/readyz?exclude=linearizable_read").body.contains(&cause));
        let metrics = Scrape::parse(&get(&cluster, member, "/metrics").body);
        assert_eq!(metrics.value("decklog_unfit_to_lead", &[("disk", disk), ("cause", "hanging")]), 1.0);
        assert_eq!(metrics.value("decklog_refuses_clients", &[]), 0.0);
    }
    (0..size).for_each(|member| bad_disk::clear(cluster.work_dir(member)));
    cluster.wait_for_log(0, "is no longer degraded").await;
    cluster.put_at(0, "after", "value").await;
    cluster.wait_until_equal().await;
}

#[tokio::test]
async fn all_members_report_their_stalled_stores() {
    check_stall_of_all(3, "store", "store").await;
}

#[tokio::test]
async fn a_single_member_reports_its_stalled_wal() {
    check_stall_of_all(1, "wal", "log").await;
}

#[tokio::test]
async fn a_leader_with_a_stalled_store_transfers_leadership() {
    let Some(cluster) = stallable_cluster(3).await else { return };
    cluster.transfer_leadership_to(0).await;
    stall(&cluster, 0, "store");
    let mut acknowledged = Acknowledged::new();
    // Write more data than the leader's queues hold.
    for key in (0..24).map(|number| format!("key {number}")) {
        acknowledged.insert(key.clone(), cluster.put_at(2, key, vec![7; 1 << 20]).await);
    }
    assert_replaced(&cluster, "the disk holding the store is stalled", ["store", "hanging"]).await;
    bad_disk::clear(cluster.work_dir(0));
    cluster.wait_for_log(0, "is no longer degraded").await;
    cluster.check(&acknowledged).await;
}
