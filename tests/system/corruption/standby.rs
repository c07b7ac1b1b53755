//! Tests that a standby whose data differs from the voters' takes itself out of service, without affecting the voters.

use std::time::Duration;

use super::*;
use crate::cluster::backup::Backup;
use crate::cluster::standby::{add_standby, probe, revert_unnoticed, write_many};
use crate::support::until::wait_for_within;

const DIVERGED: &str = "decklog_standby_diverged";

async fn check_is_out_of_service(standby: &Server) {
    until("the standby finds its difference", async || standby.metric(DIVERGED) == 1.0).await;
    let paths = ["/readyz", "/health", "/livez", "/health?serializable=true"];
    assert_eq!(paths.map(|path| probe(standby, path)), [503, 503, 200, 200]);
    let range = pb::RangeRequest { key: "b".into(), serializable: true, ..Default::default() };
    let read = KvClient::new(standby.channel.clone()).range(range).await.map(drop);
    let snapshot =
        MaintenanceClient::new(standby.channel.clone()).snapshot(pb::SnapshotRequest {}).await.map(drop);
    assert_eq!(
        [read, snapshot].map(|result| result.map_err(|status| status.code())),
        [Err(tonic::Code::DataLoss); 2]
    );
}

/// Starts a voter with more data than a standby hashes every minute, and a standby with these flags. Then makes their
/// data differ.
async fn large_diverged_standby(flags: &[&str]) -> (Server, Server) {
    let voter = Server::start(decklog_program(), &[]).await;
    write_many(&voter, 20, 1 << 20).await;
    let standby = Server::launch(add_standby(&voter, flags).await).await;
    revert_unnoticed(voter, standby).await
}

#[tokio::test]
async fn a_large_standby_of_a_reverted_voter_stops_its_backup_at_startup() {
    let backup = Backup::in_dir();
    let (voter, standby) = large_diverged_standby(&[&format!("--backup-to={}", backup.url)]).await;
    let early = put(&voter, "early", "write").await.expect("the key is put");
    backup.wait_until_saved(1, early).await;
    let standby = Server::launch(standby.stop().await).await;
    check_is_out_of_service(&standby).await;
    let late = put(&voter, "late", "write").await.expect("the voter is unaffected").to_string();
    until("the write stays unsaved", async || standby.metric("decklog_backup_unsaved_seconds") >= 5.0).await;
    assert_eq!(alarms(&voter).await, [0; 0]);

    // A diverged standby must not back up the late write, even during a shutdown or after a restart.
    let standby = Server::launch(standby.stop().await).await;
    check_is_out_of_service(&standby).await;
    standby.stop().await;
    let end = format!("ends with revision {early} ");
    backup.restore(&["--dry-run", "--revision", &late]).await.fails_with(&[&end]);
}

#[tokio::test]
async fn a_compaction_reveals_a_large_diverged_standby() {
    let (voter, standby) = large_diverged_standby(&["--compact-hash-check-time=100ms"]).await;
    until("a compaction reveals the difference", async || {
        compact(&voter, put(&voter, "d", "new").await.expect("the key is put")).await;
        wait_for_within(Duration::from_secs(2), async || (standby.metric(DIVERGED) == 1.0).then_some(()))
            .await
            .is_some()
    })
    .await;
    check_is_out_of_service(&standby).await;
    assert_eq!(alarms(&voter).await, [0; 0]);

    let (status, launch) = Server::spawn(with_flag(&standby.kill(), "--standby=false")).ended().await;
    assert!(!status.success() && launch.log().contains("cannot start without --standby"), "{}", launch.log());
    let mut rescue = Command::new(decklog_program());
    rescue.args(["rescue", "data", "rescued.db"]).current_dir(launch.folder.path());
    let warning = CapturedProcess::run(&mut rescue, "", LIMIT).expect("the command ends").stderr_text();
    assert!(warning.contains("warning: this standby's data differs"), "{warning}");
}

/// The standby receives its snapshot from the leader. If the leader is the corrupt voter, the two intact voters outvote
/// the standby.
#[tokio::test]
async fn only_a_majority_of_voters_outvotes_a_standby() {
    let snapshots = DivergentSnapshots::new().await;
    for leader in [0, 2] {
        let launches = snapshots.restore_three(&[STEADY, "--strict-reconfig-check=false"]);
        let voters = start_all(&launches).await;
        let target = id(&voters[leader]).await;
        until("the chosen member leads", async || {
            for voter in &voters {
                drop(try_transfer(voter.channel.clone(), target).await);
            }
            voters[leader].metric("etcd_server_is_leader") > 0.0
        })
        .await;
        let standby = [Server::launch(add_standby(&voters[leader], &[]).await).await];
        until("the standby sees a difference", async || checks(&standby, "start", "different") > 0.0).await;
        assert_eq!(alarms(&voters[0]).await, [0; 0]);
        if leader == 0 {
            assert_eq!((standby[0].metric(DIVERGED), probe(&standby[0], "/readyz")), (0.0, 200));
            continue;
        }
        check_is_out_of_service(&standby[0]).await;
        drop(voters);
        let voters = start_all(
            &[0, 1].map(|index| with_flag(&with_flag(&launches[index], STARTUP_CHECK), PERIODIC_CHECK)),
        )
        .await;
        doctor::ctl(&launches[0].client_url(), &format!("member remove {target:x}")).await;
        until("the voters' check is complete", async || checks(&voters, "periodic", "equal") > 0.0).await;
        assert_eq!(alarms(&voters[0]).await, [0; 0]);

        // The standby is the only running member, but a voter must not repair its store from it.
        drop(voters);
        std::fs::remove_dir_all(launches[0].data_dir().join("member/store")).expect("the store is removed");
        let mut repairing = Server::spawn(launches[0].clone());
        assert!(repairing.wait_for_log("the data of this standby differs").await, "{}", launches[0].log());
    }
}
