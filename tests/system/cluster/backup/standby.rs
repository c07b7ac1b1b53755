//! Tests of a standby that writes the backup. The standby is replaced, is ahead of voters that lost data, or was
//! attached to etcd by an earlier release.

use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::*;
use crate::cluster::doctor::ctl;
use crate::cluster::releases::released_binary;
use crate::cluster::standby::{
    add_standby, check_is_refused, file_checksums, probe, start_voters, write_many,
};
use crate::follow::Follower;
use crate::support::directories::copy_tree;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::until::until;

const DIVERGED: &str = "decklog_standby_diverged";
const SHORT_LOG: &str = "--snapshot-catchup-entries=10";

/// Follows "Replace a standby beside etcd" in `CHANGELOG.md`.
#[tokio::test]
async fn a_follower_replaces_a_released_standby_of_etcd() {
    let Some(etcd) = peer_or_skip("a released standby of etcd", "etcd") else { return };
    let mut backup = Backup::in_dir();
    let Some(released) = released_binary("2bd5b45", backup.dir.path()) else { return };
    backup.set_keys(KEY);
    let (voters, _certificates) = start_voters(&etcd, 1, &[]).await;
    let (mut launch, url) = (add_standby(&voters[0], &[]).await, voters[0].launch.client_url());
    backup.enable(&mut launch);
    let mut standby = Server::launch(Launch { program: released, ..launch.clone() }).await;
    assert!(standby.wait_for_log("wrote a full backup").await, "{}", standby.launch.log());
    let early = put(&voters[0], "early", "saved by the standby").await;
    backup.wait_until_saved(1, early).await;
    let id = member_id(&standby).await;
    standby.stop().await;

    let files = || [&launch.data_dir(), Path::new(&backup.url)].map(file_checksums);
    let before = files();
    check_is_refused(launch.clone()).await;
    assert_eq!(files(), before);
    backup.run(&["rescue", &launch.data_dir().to_string_lossy(), "rescued.db"]).await.succeeds_with(&[]);
    let get = ["open", "rescued.db", "--", &decklog_program().to_string_lossy(), "ctl", "get", "early"];
    backup.run(&get).await.succeeds_with(&["saved by the standby"]);
    assert_eq!(backup.restored_state(&[]).await.texts(), ["early=saved by the standby"]);

    ctl(&url, &format!("member remove {id:x}")).await;
    put(&voters[0], "between", "value").await;
    let follower = Follower::start(&backup, &url, &[]).await;
    backup.wait_until_saved(2, put(&voters[0], "late", "value").await).await;
    follower.stop().await;
    backup.verify().await.succeeds_with(&["intact"]);
    backup.restore(&["--dry-run"]).await.fails_with(&["--timeline"]);
    assert_eq!(backup.restored_state(&["--timeline=1"]).await.texts(), ["early=saved by the standby"]);
    let current = state_of(&voters[0]).await;
    assert_eq!(backup.restored_state(&["--timeline=2"]).await, current);
    fs::remove_dir_all(backup.path("timeline-1")).expect("the standby's timeline is deleted");
    assert_eq!(backup.restored_state(&[]).await, current);
}

#[tokio::test]
async fn a_reattached_standby_continues_its_timeline() {
    let (backup, (voters, _certificates)) =
        (Backup::in_dir(), start_voters(decklog_program(), 1, &[SHORT_LOG]).await);
    let (url, standby) = (voters[0].launch.client_url(), attach(&backup, &voters[0], &[]).await);
    backup.wait_until_saved(1, put(&voters[0], "last", "saved").await).await;
    let id = member_id(&standby).await;
    standby.stop().await;
    ctl(&url, &format!("member remove {id:x}")).await;
    // Leave the next standby nothing to compare with the backup: the last saved value is compacted, and a new member
    // starts from a snapshot.
    write_many(&voters[0], 500, 10).await;
    ctl(&url, &format!("compact --physical {}", put(&voters[0], "last", "overwritten").await)).await;

    let standby = attach(&backup, &voters[0], &[]).await;
    assert_eq!(standby.metric(GAPS), 1.0, "{}", standby.launch.log());
    backup.wait_until_saved(1, put(&voters[0], "late", "value").await).await;
    assert_eq!(backup.restored_state(&[]).await, state_of(&voters[0]).await);
}

async fn member_id(server: &Server) -> u64 {
    let status = MaintenanceClient::new(server.channel.clone()).status(pb::StatusRequest {}).await;
    status.expect("it responds").into_inner().header.expect("it has a header").member_id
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
async fn check_reverted_voter(flags: &[&str]) {
    let (backup, (mut voters, _certificates)) =
        (Backup::in_dir(), start_voters(decklog_program(), 1, &[]).await);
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
    check_reverted_voter(&[SHORT_LOG]).await;
}

/// The standby retains its whole raft log, so it finds an entry that conflicts with the leader's.
#[tokio::test]
async fn a_standby_with_a_long_log_reports_a_reverted_voter() {
    check_reverted_voter(&[]).await;
}

#[tokio::test]
async fn a_crash_of_the_only_voter_is_no_divergence() {
    let (backup, mut voter) = (Backup::in_dir(), Server::start(decklog_program(), &[]).await);
    let standby = attach(&backup, &voter, &[SHORT_LOG]).await;
    for _ in 0..3 {
        write_many(&voter, 200, 10).await;
        voter = Server::launch(voter.kill()).await;
        backup.wait_until_saved(1, put(&voter, "after", "crash").await).await;
        until("the standby is ready", async || probe(&standby, "/readyz") == 200).await;
    }
    assert_eq!(standby.metric(DIVERGED), 0.0);
}
