//! Tests of a standby that writes the backup, mostly of an etcd cluster. The standby catches up by snapshot, is
//! replaced, or is ahead of voters that lost data.

use std::time::Instant;

use decklog::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::*;
use crate::cluster::doctor::ctl;
use crate::cluster::standby::{LAG, add_standby, probe, start_voters, write_many};
use crate::support::directories::copy_tree;
use crate::support::libraries::library_or_skip;
use crate::support::peers::peer_or_skip;
use crate::support::scrape::Scrape;
use crate::support::until::until;
use crate::support::{bad_disk, http_client};

/// Enough writes to require a snapshot, because etcd retains 5,000 entries for a lagging member.
const MISSED_WRITES: usize = 5500;
const TRUNCATE_LOG_OFTEN: &str = "--snapshot-count=100";
const DIVERGED: &str = "decklog_standby_diverged";
const SHORT_LOG: &str = "--snapshot-catchup-entries=10";

#[tokio::test]
async fn a_standby_returns_by_snapshot_and_its_backup_restores_into_etcd() {
    let Some(etcd) = peer_or_skip("the backup of a standby", "etcd") else { return };
    let (backup, (voters, _certificates)) =
        (Backup::in_dir(), start_voters(&etcd, 1, &[TRUNCATE_LOG_OFTEN]).await);
    let mut launch = add_standby(&voters[0], &[]).await;
    backup.enable(&mut launch);
    let standby = Server::launch(launch).await;
    backup.wait_until_saved(1, put(&voters[0], "early", "value").await).await;
    let launch = standby.kill();
    ctl(&voters[0].launch.client_url(), "lease grant 600").await;
    write_many(&voters[0], MISSED_WRITES, 10).await;

    let mut standby = Server::launch(launch).await;
    assert!(standby.wait_for_log("receiving a snapshot").await);
    backup.wait_until_saved(1, put(&voters[0], "late", "value").await).await;
    assert_eq!(standby.metric(GAPS), 1.0);
    backup.run(&["backup", "list", "URL"]).await.succeeds_with(&["cannot be restored"]);

    let restored = backup.restored(&[]).await.stop().await;
    backup.run(&["export", &restored.data_dir().to_string_lossy()]).await.succeeds_with(&[]);
    let restored = Server::launch(Launch { program: etcd, ..restored }).await;
    assert_eq!(state_of(&restored).await, state_of(&voters[0]).await);
}

#[tokio::test]
async fn a_reattached_standby_continues_its_timeline() {
    let Some(etcd) = peer_or_skip("a reattached standby", "etcd") else { return };
    let (backup, (voters, _certificates)) =
        (Backup::in_dir(), start_voters(&etcd, 1, &[TRUNCATE_LOG_OFTEN]).await);
    let (url, standby) = (voters[0].launch.client_url(), attach(&backup, &voters[0], &[]).await);
    backup.wait_until_saved(1, put(&voters[0], "last", "saved").await).await;
    let status = MaintenanceClient::new(standby.channel.clone()).status(pb::StatusRequest {}).await;
    let id = status.expect("it responds").into_inner().header.expect("it has a header").member_id;
    standby.stop().await;
    ctl(&url, &format!("member remove {id:x}")).await;
    // Leave the next standby nothing to compare with the backup: the last saved value is compacted, and its entry is
    // truncated from the raft log.
    write_many(&voters[0], MISSED_WRITES, 10).await;
    ctl(&url, &format!("compact --physical {}", put(&voters[0], "last", "overwritten").await)).await;

    let standby = attach(&backup, &voters[0], &[]).await;
    assert_eq!(standby.metric(GAPS), 1.0, "{}", standby.launch.log());
    backup.wait_until_saved(1, put(&voters[0], "late", "value").await).await;
    assert_eq!(backup.restored_state(&[]).await, state_of(&voters[0]).await);
}

/// Adds a standby, and waits for its first full backup.
async fn attach(backup: &Backup, voter: &Server, flags: &[&str]) -> Server {
    let mut launch = add_standby(voter, flags).await;
    backup.enable(&mut launch);
    let mut standby = Server::launch(launch).await;
    assert!(standby.wait_for_log("wrote a full backup").await, "{}", standby.launch.log());
    standby
}

/// Restarts the only voter from an old copy of its data, and checks that a standby with these flags reports the
/// divergence.
async fn check_reverted_voter(binary: &Path, flags: &[&str]) {
    let (backup, (mut voters, _certificates)) = (Backup::in_dir(), start_voters(binary, 1, &[]).await);
    let (voter, copy) = (voters.remove(0), backup.dir.path().join("copy"));
    let standby = attach(&backup, &voter, flags).await;
    voter.signal("STOP");
    copy_tree(&voter.launch.data_dir(), &copy);
    voter.signal("CONT");
    for number in 0..300 {
        put(&voter, "abandoned", number.to_string()).await;
    }
    backup.wait_until_saved(1, put(&voter, "abandoned", "last").await).await;
    // After a restart, the standby's raft log holds only the entries that it must retain.
    let standby = Server::launch(standby.stop().await).await;
    let launch = voter.kill();
    fs::remove_dir_all(launch.data_dir()).expect("the data is removed");
    fs::rename(&copy, launch.data_dir()).expect("the copy is moved");
    let mut voter = Server::launch(launch).await;
    put(&voter, "new", "value").await;

    until("the standby reports its divergence", async || standby.metric(DIVERGED) == 1.0).await;
    assert_eq!([probe(&standby, "/readyz"), probe(&standby, "/livez")], [503, 200]);
    assert!(standby.launch.log().contains("started from an old copy"), "{}", standby.launch.log());
    // After another restart, no read barrier succeeds, but the standby must still report why.
    let mut standby = Server::spawn(standby.stop().await);
    assert!(standby.wait_for_log("has stopped its backup").await);
    until("the restarted standby reports its divergence", async || {
        http_client::get(standby.launch.client_port, "/readyz").body.contains("differs from the voters'")
    })
    .await;
    put(&voter, "newer", "value").await;
    assert_eq!((voter.exit_report(), standby.exit_report()), (None, None));
    assert!(!standby.launch.log().contains("receiving a snapshot"), "{}", standby.launch.log());
    assert_eq!(backup.restored_state(&[]).await.texts(), ["abandoned=last"]);
}

#[tokio::test]
async fn a_standby_reports_a_reverted_voter() {
    check_reverted_voter(decklog_program(), &[SHORT_LOG]).await;
}

#[tokio::test]
async fn a_standby_reports_a_reverted_etcd() {
    let Some(etcd) = peer_or_skip("a standby of a reverted etcd", "etcd") else { return };
    check_reverted_voter(&etcd, &[SHORT_LOG]).await;
}

/// The standby retains its whole raft log, so it finds an entry that conflicts with the leader's.
#[tokio::test]
async fn a_standby_with_a_long_log_reports_a_reverted_etcd() {
    let Some(etcd) = peer_or_skip("a standby of a reverted etcd", "etcd-oldest") else { return };
    check_reverted_voter(&etcd, &[]).await;
}

/// After a crash, etcd's only voter may respond with a read index below the standby's commit index.
#[tokio::test]
async fn a_crash_of_the_only_etcd_is_no_divergence() {
    let Some(etcd) = peer_or_skip("a standby of an etcd that crashes", "etcd") else { return };
    let (backup, (mut voters, _certificates)) = (Backup::in_dir(), start_voters(&etcd, 1, &[]).await);
    let mut voter = voters.remove(0);
    let standby = attach(&backup, &voter, &[SHORT_LOG]).await;
    for _ in 0..3 {
        write_many(&voter, 200, 10).await;
        voter = Server::launch(voter.kill()).await;
        backup.wait_until_saved(1, put(&voter, "after", "crash").await).await;
        until("the standby is ready", async || probe(&standby, "/readyz") == 200).await;
    }
    assert_eq!(standby.metric(DIVERGED), 0.0);
}

/// Injects the disk fault `fault` into the standby's snapshot file until etcd has counted `failures` failed transfers.
/// Returns how many seconds that took.
async fn seconds_until_failures(fault: &str, failures: f64) -> Option<u64> {
    let etcd = peer_or_skip("a standby with a faulty disk", "etcd")?;
    let (voters, _certificates) = start_voters(&etcd, 1, &[TRUNCATE_LOG_OFTEN]).await;
    write_many(&voters[0], MISSED_WRITES, 2000).await;
    let mut launch = add_standby(&voters[0], &[]).await;
    let dir = launch.folder.clone();
    let library = library_or_skip("a standby with a faulty disk", "bad_disk", dir.path())?;
    launch.variables = bad_disk::variables(&library, dir.path());
    bad_disk::inject(dir.path(), fault, "data/member/received.db");
    let (started, mut standby) = (Instant::now(), Server::spawn(launch));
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
    let seconds = started.elapsed().as_secs();
    // A snapshot transfer that was still open would block the defragmentation.
    ctl(&voters[0].launch.client_url(), "defrag").await;
    bad_disk::clear(dir.path());
    standby.wait_until_it_serves().await;
    until("the standby has caught up", async || standby.metric(LAG) < 1.0).await;
    Some(seconds)
}

#[tokio::test]
async fn a_full_standby_pauses_between_snapshots() {
    // A heartbeat response that was already in flight can trigger one more snapshot without a pause.
    let Some(seconds) = seconds_until_failures("full", 3.0).await else { return };
    assert!(seconds >= 5, "three snapshots in {seconds} s");
}

#[tokio::test]
async fn a_standby_with_a_stalled_disk_aborts_its_snapshot() {
    let Some(seconds) = seconds_until_failures("hanging", 1.0).await else { return };
    assert!(seconds >= 30, "the transfer ended after {seconds} s");
}
