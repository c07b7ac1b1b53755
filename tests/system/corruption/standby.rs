//! Tests that a standby whose data differs from the voters' takes itself out of service, without affecting the voters.

use std::time::Duration;

use super::*;
use crate::cluster::standby::{add_standby, probe, start_voters, write_many};
use crate::support::peers::peer_or_skip;
use crate::support::until::wait_for_within;

const DIVERGED: &str = "decklog_standby_diverged";
const ETCD_HASHES: &str = "etcd_mvcc_hash_rev_duration_seconds_count";
const VALUES: [&str; 2] = ["the first value", "the other value"];

/// Restarts the etcd voters with their initial corruption check enabled, after replacing `VALUES[0]` with `VALUES[1]`
/// in their database files. bbolt does not checksum values, so the voters accept the change, and a standby then differs
/// from all of them.
async fn restart_with_other_value(voters: Vec<Server>) -> Vec<Server> {
    let mut launches = Vec::new();
    for voter in voters {
        let is_old = http_client::get(voter.launch.client_port, "/version").body.contains("\"3.5.");
        // A defragmentation commits the database, so the WAL does not bring the value back.
        doctor::ctl(&voter.launch.client_url(), "defrag").await;
        let launch = voter.kill();
        let script = format!("s/{}/{}/g", VALUES[0], VALUES[1]);
        run(Command::new("sed")
            .env("LC_ALL", "C")
            .args(["-i", &script])
            .arg(launch.data_dir().join("member/snap/db")));
        launches.push(with_flag(
            &launch,
            if is_old { "--experimental-initial-corrupt-check=true" } else { STARTUP_CHECK },
        ));
    }
    start_all(&launches).await
}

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

async fn check_with_etcd_voters(count: usize) {
    let Some(etcd) = peer_or_skip("a wrong standby beside etcd", "etcd") else { return };
    let (voters, _certificates) = start_voters(&etcd, count, &[]).await;
    put(&voters[0], "b", VALUES[0]).await.expect("the key is put");
    let mut standby =
        Server::launch(add_standby(&voters[0], &["--corrupt-check-time=500ms", "--backup-to=backup"]).await)
            .await;
    assert!(standby.wait_for_log("wrote a full backup").await);
    assert_eq!(standby.metric(DIVERGED), 0.0);

    let mut voters = restart_with_other_value(voters).await;
    check_is_out_of_service(&standby).await;
    for _ in 0..count {
        let restarted = Server::launch(voters.remove(0).stop().await).await;
        assert!(restarted.launch.log().contains("checking passed"), "{}", restarted.launch.log());
        voters.push(restarted);
    }
    let hashes = voters[0].metric(ETCD_HASHES);
    until("the voters write", async || put(&voters[0], "late", "write").await.is_ok()).await;
    until("the write stays unsaved", async || standby.metric("decklog_backup_unsaved_seconds") >= 5.0).await;
    assert_eq!((alarms(&voters[0]).await, voters[0].metric(ETCD_HASHES)), (vec![], hashes));

    // A diverged standby must not back up the late write, even during a shutdown or after a restart.
    let standby = Server::launch(standby.stop().await).await;
    check_is_out_of_service(&standby).await;
    let launch = standby.stop().await;
    let mut list = Command::new(decklog_program());
    let list = CapturedProcess::run(
        list.args(["backup", "list"]).arg(launch.folder.path().join("backup")),
        "",
        LIMIT,
    );
    let list = list.expect("the command ends").stdout_text();
    assert!(list.contains("to   revision 2 ") && !list.contains("revision 3 "), "{list}");
}

#[tokio::test]
async fn corrupt_standby_does_not_stop_single_etcd() {
    check_with_etcd_voters(1).await;
}

#[tokio::test]
async fn corrupt_standby_does_not_stop_etcd_cluster() {
    check_with_etcd_voters(3).await;
}

#[tokio::test]
async fn a_large_standby_is_checked_only_by_compactions() {
    let Some(etcd) = peer_or_skip("a large standby beside etcd", "etcd") else { return };
    let (voters, _certificates) = start_voters(&etcd, 1, &[]).await;
    put(&voters[0], "b", VALUES[0]).await.expect("the key is put");
    write_many(&voters[0], 18, 1 << 20).await;
    let standby =
        Server::launch(add_standby(&voters[0], &[STARTUP_CHECK, "--compact-hash-check-time=100ms"]).await)
            .await;
    // The store's size excludes writes that are still buffered, so shut the standby down to write them out.
    let (launch, hashes) = (standby.stop().await, voters[0].metric(ETCD_HASHES));
    let standby = Server::launch(launch).await;
    assert_eq!(voters[0].metric(ETCD_HASHES), hashes);
    let voters = restart_with_other_value(voters).await;
    until("a compaction reveals the difference", async || {
        compact(&voters[0], put(&voters[0], "d", "new").await.expect("the key is put")).await;
        wait_for_within(Duration::from_secs(2), async || (standby.metric(DIVERGED) == 1.0).then_some(()))
            .await
            .is_some()
    })
    .await;
    assert_eq!(alarms(&voters[0]).await, [0; 0]);

    // The startup check is skipped for a store of this size, so the standby knows of the divergence only from its data
    // directory.
    let standby = Server::launch(with_flag(&standby.stop().await, "--compact-hash-check-time=1h")).await;
    check_is_out_of_service(&standby).await;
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
