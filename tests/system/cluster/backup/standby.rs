//! A standby that writes the backup of an etcd cluster, and needs a snapshot to return.

use std::time::Instant;

use super::*;
use crate::cluster::doctor::ctl;
use crate::cluster::standby::{LAG, add_standby, start_voters, write_many};
use crate::support::libraries::library_or_skip;
use crate::support::peers::peer_or_skip;
use crate::support::scrape::Scrape;
use crate::support::until::until;
use crate::support::{bad_disk, http_client};

/// etcd keeps 5,000 entries for a member that lags.
const MISSED_WRITES: usize = 5500;
const CUT_LOG_OFTEN: &str = "--snapshot-count=100";

#[tokio::test]
async fn a_standby_returns_by_snapshot_and_its_backup_restores_into_etcd() {
    let Some(etcd) = peer_or_skip("the backup of a standby", "etcd") else { return };
    let (backup, (voters, _certificates)) =
        (Backup::in_folder(), start_voters(&etcd, 1, &[CUT_LOG_OFTEN]).await);
    let mut launch = add_standby(&voters[0], &[]).await;
    backup.switch_on(&mut launch);
    let standby = Server::launch(launch).await;
    backup.wait_until_saved(1, put(&voters[0], "early", "value").await).await;
    let launch = standby.kill();
    ctl(&voters[0].launch.client_url(), "lease grant 600").await;
    write_many(&voters[0], MISSED_WRITES, 10).await;

    let mut standby = Server::launch(launch).await;
    assert!(standby.wait_for_log("receiving a snapshot").await);
    backup.wait_until_saved(1, put(&voters[0], "late", "value").await).await;
    assert_eq!(standby.metric(GAPS), 1.0);
    backup.run(&["backup", "list", "URL"]).await.says(&["cannot be restored"]);

    let restored = backup.restored(&[]).await.stop().await;
    backup.run(&["export", &restored.data_dir().to_string_lossy()]).await.says(&[]);
    let restored = Server::launch(Launch { program: etcd, ..restored }).await;
    assert_eq!(state_of(&restored).await, state_of(&voters[0]).await);
}

/// The standby's file for the snapshot has this fault until etcd has counted this many failed transfers. Returns the
/// seconds until then.
async fn seconds_until_failures(fault: &str, failures: f64) -> Option<u64> {
    let etcd = peer_or_skip("a standby with a faulty disk", "etcd")?;
    let (voters, _certificates) = start_voters(&etcd, 1, &[CUT_LOG_OFTEN]).await;
    write_many(&voters[0], MISSED_WRITES, 2000).await;
    let mut launch = add_standby(&voters[0], &[]).await;
    let folder = launch.folder.clone();
    let library = library_or_skip("a standby with a faulty disk", "bad_disk", folder.path())?;
    launch.variables = bad_disk::variables(&library, folder.path());
    bad_disk::begin(folder.path(), fault, "data/member/received.db");
    let (began, mut standby) = (Instant::now(), Server::begin(launch));
    let transfers = |name: &str| {
        let scrape = Scrape::parse(&http_client::get(voters[0].launch.client_port, "/metrics").body);
        scrape.all(&format!("etcd_network_snapshot_send_{name}")).values().sum::<f64>()
    };
    assert!(
        standby.wait_for_log("is backing off before it requests another snapshot").await,
        "{}",
        standby.launch.log()
    );
    until("the transfers fail", async || {
        transfers("failures") >= failures && transfers("inflights_total") == 0.0
    })
    .await;
    let seconds = began.elapsed().as_secs();
    // An open transfer would block this.
    ctl(&voters[0].launch.client_url(), "defrag").await;
    bad_disk::end(folder.path());
    standby.wait_until_it_serves().await;
    until("the standby has caught up", async || standby.metric(LAG) < 1.0).await;
    Some(seconds)
}

#[tokio::test]
async fn a_full_standby_pauses_between_snapshots() {
    // A heartbeat response that was already on its way can draw one snapshot without a pause.
    let Some(seconds) = seconds_until_failures("full", 3.0).await else { return };
    assert!(seconds >= 5, "three snapshots in {seconds} s");
}

#[tokio::test]
async fn a_standby_with_a_hanging_disk_ends_its_snapshot() {
    let Some(seconds) = seconds_until_failures("hanging", 1.0).await else { return };
    assert!(seconds >= 30, "the transfer ended after {seconds} s");
}
