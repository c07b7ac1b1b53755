//! Tests with faults during a full backup. While a snapshot is downloaded, etcd cannot reuse freed pages, so each
//! download must end, and no fault may cause a series of them.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Instant;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use rand::Rng;

use super::{
    DOWNLOAD_LIMIT, DOWNLOADS, Follower, LONG_TIMEOUTS, Route, calls, check_unbroken, ctl, empty_target,
    etcd, etcd_and_target, start_load, status, sum_for_method, tls_flags, with_client_certificates,
};
use crate::cluster::backup::outages::FAILURES;
use crate::cluster::backup::{Backup, put};
use crate::cluster::network::Link;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::small_disk::SmallDisk;
use crate::support::until::{until, until_within};
use crate::tls;

/// More than the sockets between etcd and the follower can buffer.
const DATA_MEBIBYTES: u32 = 16;
/// The shortest pause between two downloads.
const PAUSE_SECONDS: f64 = 5.0;

#[derive(Clone, Copy, Debug)]
enum Fault {
    FollowerKilled,
    FollowerFrozen,
    SourceKilled,
    SourceFrozen,
    Partition,
}

/// Starts etcd with incompressible data. Returns it with an empty target, and a route on which a download takes minutes.
async fn filled_etcd() -> Option<(Server, Backup, Route)> {
    let (source, _, backup) = etcd_and_target().await?;
    fill(&source).await;
    let route = Route::to(&source).await;
    route.set(Link { bytes_per_second: 100_000, ..Link::default() });
    Some((source, backup, route))
}

async fn fill(source: &Server) {
    let mut value = vec![0; 1 << 20];
    for number in 0..DATA_MEBIBYTES {
        rand::rng().fill_bytes(&mut value);
        put(source, format!("large/{number}"), value.clone()).await;
    }
}

#[tokio::test]
async fn a_download_is_repeated_after_a_fault_of_the_follower() {
    tokio::join!(check_interruption(Fault::FollowerKilled), check_interruption(Fault::FollowerFrozen));
}

#[tokio::test]
async fn a_download_is_repeated_after_a_fault_of_the_source() {
    let faults = [Fault::SourceKilled, Fault::SourceFrozen, Fault::Partition];
    futures_util::future::join_all(faults.map(check_interruption)).await;
}

async fn check_interruption(fault: Fault) {
    const FLAGS: &[&str] = &["--snapshot-timeout=6s"];
    let Some((mut source, backup, route)) = filled_etcd().await else { return };
    let (mut follower, _load) = (route.follow(&backup, FLAGS).await, start_load(&source.channel));
    until("the download starts", async || calls(&source, "Snapshot").await > 0.0).await;
    let has_ended = async || has_ended(&source).await;
    match fault {
        Fault::FollowerKilled => {
            drop(follower);
            follower = route.follow(&backup, FLAGS).await;
        }
        Fault::FollowerFrozen => {
            follower.process.signal("STOP");
            until("etcd ends the download at its deadline", has_ended).await;
            follower.process.signal("CONT");
        }
        Fault::SourceKilled => source = Server::launch(source.kill()).await,
        Fault::SourceFrozen => {
            source.signal("STOP");
            until("a failure is counted", async || follower.metric(FAILURES).await > 0.0).await;
            source.signal("CONT");
        }
        Fault::Partition => {
            route.set(Link { is_blocked: true, ..Link::default() });
            until("etcd ends the download at its deadline", has_ended).await;
        }
    }
    assert!(!backup.restore(&["--dry-run"]).await.succeeded, "{fault:?}: a partial download is restored");
    follower.wait_for_status("/readyz", 503).await;
    route.set(Link::default());
    follower.wait_for_status("/readyz", 200).await;
    let last = put(&source, "key", "last").await;
    follower.stop().await;
    check_unbroken(&backup, &source.channel, &[last]).await;
}

/// Over TLS, etcd ignores the deadline of a download that is not being read, so the follower must cancel it.
#[tokio::test]
async fn a_download_to_a_hanging_disk_is_cancelled() {
    check_blocked_download(async |source, backup, follower| {
        until("etcd ends the download", async || has_ended(source).await).await;
        bad_disk::clear(backup.dir.path());
        follower.wait_for_log("raise --snapshot-timeout").await;
    })
    .await;
}

/// A frozen follower cannot cancel its download, so a kernel timer must kill it.
#[tokio::test]
async fn a_follower_that_freezes_during_a_download_over_tls_is_killed() {
    check_blocked_download(async |source, _, follower| {
        follower.process.signal("STOP");
        assert_eq!(follower.process.ended().await.and_then(|status| status.signal()), Some(9));
        until("etcd ends the download", async || has_ended(source).await).await;
    })
    .await;
}

async fn has_ended(source: &Server) -> bool {
    sum_for_method(source, "grpc_server_handled_total", "Snapshot").await > 0.0
}

/// Runs `check` once a download over TLS has started, whose writes to the temporary file hang.
async fn check_blocked_download(check: impl AsyncFn(&Server, &Backup, &mut Follower)) {
    let ((dir, authority), mut backup) = (tls::authority(), empty_target());
    let library = library_or_skip("a follower with a hanging disk", "bad_disk", dir.path());
    let (Some(etcd), Some(library)) = (etcd(), library) else { return };
    let (launch, url) = with_client_certificates(&etcd, &authority);
    let (source, [ca, cert, key]) = (Server::launch(launch).await, tls_flags(&authority));
    fill(&source).await;
    block_downloads(&mut backup, &library);
    let mut follower = Follower::spawn(
        &backup,
        &url,
        &[&ca, &cert, &key, "--snapshot-timeout=10s", "--command-timeout=30s"],
    );
    until("the download starts", async || calls(&source, "Snapshot").await > 0.0).await;
    check(&source, &backup, &mut follower).await;
    let completed = sum_for_method(&source, "grpc_server_handled_total{grpc_code=\"OK\"", "Snapshot").await;
    assert_eq!(completed, 0.0, "the buffers held the whole snapshot");
}

fn block_downloads(backup: &mut Backup, library: &Path) {
    backup.variables = bad_disk::variables(library, backup.dir.path());
    // The follower unlinks its temporary file before writing to it.
    bad_disk::inject(backup.dir.path(), "hanging", "decklog-* (deleted)");
}

#[tokio::test]
async fn a_download_is_cancelled_near_the_quota() {
    const QUOTA: i64 = 64 << 20;
    for binary in etcd().as_deref().into_iter().chain([decklog_program()]) {
        let flags = [&format!("--quota-backend-bytes={QUOTA}"), "--backend-batch-limit=1"];
        let (source, mut backup) = (Server::start(binary, &flags).await, empty_target());
        // Older etcd versions do not report their quota.
        if binary != decklog_program() && status(&source).await.db_size_quota == 0 {
            continue;
        }
        let library = library_or_skip("a download near the quota", "bad_disk", backup.dir.path());
        let Some(library) = library else { return };
        fill(&source).await;
        block_downloads(&mut backup, &library);
        let follower = Follower::spawn(&backup, &source.launch.client_url(), &LONG_TIMEOUTS);
        until("the download starts", async || calls(&source, "Snapshot").await > 0.0).await;

        grow_to(&source, QUOTA * 8 / 10).await;
        // The follower also calls Status every 3 s for the raft index, which is at most two of four calls.
        let checks = calls(&source, "Status").await;
        until("the size is checked twice", async || calls(&source, "Status").await >= checks + 4.0).await;
        assert!(!has_ended(&source).await, "the download has ended at 80% of the quota");
        grow_to(&source, QUOTA * 9 / 10).await;
        until("the download ends", async || has_ended(&source).await).await;
        bad_disk::clear(backup.dir.path());
        follower.wait_for_log("has grown to 90% of its quota").await;
    }
}

/// Grows a filled database to little more than `bytes`. Decklog reports growth late, so the writes are counted. etcd
/// grows by more than is written, so its size is also checked before each write.
async fn grow_to(source: &Server, bytes: i64) {
    let (size, mut value) = (async || status(source).await.db_size, vec![0; 256 << 10]);
    until("the size includes the initial data", async || size().await >= i64::from(DATA_MEBIBYTES << 20))
        .await;
    for _ in (size().await..bytes).step_by(value.len()) {
        if size().await < bytes {
            rand::rng().fill_bytes(&mut value);
            put(source, "growing", value.clone()).await;
        }
    }
    until("the size includes the writes", async || size().await >= bytes).await;
}

#[tokio::test]
async fn no_download_starts_under_a_corrupt_alarm() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let revision = put(&source, "key", "value").await;
    let alarm = pb::AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: status(&source).await.leader,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    MaintenanceClient::new(source.channel.clone()).alarm(alarm).await.expect("the alarm is raised");
    let mut follower = Follower::spawn(&backup, &url, &LONG_TIMEOUTS);
    follower.wait_for_log("has a CORRUPT alarm").await;
    follower.wait_for_status("/readyz", 503).await;
    assert_eq!(calls(&source, "Snapshot").await, 0.0);

    ctl(&source, "alarm disarm").await;
    follower.wait_for_status("/readyz", 200).await;
    follower.stop().await;
    assert_eq!(calls(&source, "Snapshot").await, 1.0);
    check_unbroken(&backup, &source.channel, &[revision]).await;
}

/// Each follower is killed once it downloads, or has written enough segments to show that it does not. The pause
/// doubles with each attempt, so a slow machine only raises the allowed number.
#[tokio::test]
async fn a_crash_loop_causes_no_series_of_downloads() {
    let Some((source, backup, route)) = filled_etcd().await else { return };
    let (start, _load) = (Instant::now(), start_load(&source.channel));
    let segments = || fs::read_dir(backup.path("timeline-1/log/0000000")).map_or(0, Iterator::count);
    for _ in 0..7 {
        let (downloads, saved) = (calls(&source, "Snapshot").await, segments());
        let follower = route.follow(&backup, &[]).await;
        let has_run = async || {
            (follower.metric(DOWNLOADS).await > 0.0 && calls(&source, "Snapshot").await > downloads)
                || segments() >= saved + 3
        };
        until("the follower downloads or writes", has_run).await;
    }
    let allowed = 1.0 + (1.0 + start.elapsed().as_secs_f64() / PAUSE_SECONDS).log2();
    let downloads = calls(&source, "Snapshot").await;
    assert!((1.0..=allowed).contains(&downloads), "{downloads} downloads in {:?}", start.elapsed());
}

/// The target has room for segments, but not for the full backup.
#[tokio::test]
async fn failed_uploads_reuse_the_download() {
    let Some((source, _, route)) = filled_etcd().await else { return };
    let backup = Backup::in_dir();
    let disk = SmallDisk::mount("a full target of a follower", backup.url.as_ref(), 4 * DATA_MEBIBYTES);
    let Some(disk) = disk else { return };
    disk.fill_except(1 << 20);
    route.set(Link::default());
    let (mut follower, _load) = (route.follow(&backup, &[]).await, start_load(&source.channel));
    follower.wait_for_log("No space left on device").await;
    until_within(DOWNLOAD_LIMIT, "three uploads fail", async || follower.metric(FAILURES).await >= 3.0).await;
    follower.wait_for_status("/readyz", 503).await;
    disk.free_space();
    follower.wait_for_status("/readyz", 200).await;
    let last = put(&source, "key", "last").await;
    follower.stop().await;
    assert_eq!(calls(&source, "Snapshot").await, 1.0);
    check_unbroken(&backup, &source.channel, &[last]).await;
}
