//! Tests with faults during a full backup. While a snapshot is downloaded, etcd cannot reuse freed pages, so each
//! download must end, and no fault may cause a series of them.

use std::fs;
use std::time::Instant;

use rand::RngCore;

use super::{
    DOWNLOAD_LIMIT, DOWNLOADS, Route, calls, check_unbroken, etcd_and_target, start_load, sum_for_method,
};
use crate::cluster::backup::outages::FAILURES;
use crate::cluster::backup::{Backup, put};
use crate::cluster::network::Link;
use crate::support::server::Server;
use crate::support::small_disk::SmallDisk;
use crate::support::until::{until, until_within};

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
    let mut value = vec![0; 1 << 20];
    for number in 0..DATA_MEBIBYTES {
        rand::rng().fill_bytes(&mut value);
        put(&source, format!("large/{number}"), value.clone()).await;
    }
    let route = Route::to(&source).await;
    route.set(Link { bytes_per_second: 100_000, ..Link::default() });
    Some((source, backup, route))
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
    let has_ended = async || sum_for_method(&source, "grpc_server_handled_total", "Snapshot").await > 0.0;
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
