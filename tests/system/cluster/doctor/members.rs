//! Tests of `decklog doctor` with members that are down, hang, lag, wait at startup, or belong to another cluster.

use super::*;
use crate::cluster::network::Link;
use crate::support::server::{Launch, Server};

#[tokio::test]
async fn lost_members_and_a_lost_quorum_are_found() {
    join_all(server_binaries().map(async |binary| {
        let (mut cluster, url) = start(&binary, 3, &[]).await;
        cluster.kill(2);
        until_report(&url, |report| {
            report.has_only(&["problem unreachable", "skipped"]) && report.has("2 of 3")
        })
        .await
        .says("[\"m2\"]");
        cluster.kill(1);
        finds(&url, &["problem unreachable", "problem quorum", "skipped"])
            .await
            .says("0 of 3")
            .says("docs/quorum-loss.md");
        cluster.launch_all().await;
        finds(&url, &[]).await;

        let added = add(&mut cluster, false).await;
        finds(&url, &["problem quorum"]).await.says("never started");
        cluster.launch(added).await;
        finds(&url, &[]).await;
    }))
    .await;
}

/// The timeout flags are set to an hour, so only the doctor's built-in timeouts can end a run.
#[tokio::test]
async fn a_run_ends_whichever_members_hang() {
    join_all(server_binaries().map(async |binary| {
        let (cluster, _) = start(&binary, 3, &[]).await;
        for (paused, awake) in [(&[0][..], 1), (&[1], 2), (&[2], 0), (&[0, 1], 2)] {
            paused.iter().for_each(|member| cluster.signal(*member, "STOP"));
            let endpoints = [paused[0], awake].map(|member| cluster.urls()[member].as_str()).join(",");
            let args = format!("{endpoints} --dial-timeout=1h --command-timeout=1h");
            let serving = if paused.len() == 1 { "2 of 3" } else { "0 of 3" };
            until_report(&args, |report| report.has(serving)).await.says("the request timed out");
            paused.iter().for_each(|member| cluster.signal(*member, "CONT"));
            finds(&endpoints, &[]).await;
        }
    }))
    .await;
}

#[tokio::test]
async fn a_learner_that_does_not_catch_up_is_found() {
    for binary in server_binaries() {
        let (mut cluster, url) = start(&binary, 1, &[]).await;
        let learner = add_learner(&mut cluster).await;
        finds(&url, &["warning lag"]).await.says("never started");
        cluster.launch(learner).await;
        finds(&url, &[]).await;
        finds(&cluster.urls()[learner], &["skipped"]).await.says("No endpoint returned the member list");
        cluster.network.set(0, learner, Link { is_blocked: true, ..Link::default() });
        cluster.put_at(0, "key", "value").await;
        assert!(!until_report(&url, |report| report.has("The applied index is")).await.has("\"split\""));
        cluster.network.heal();
        finds(&url, &[]).await;
    }
}

#[tokio::test]
async fn a_learner_that_takes_the_last_slot_is_found() {
    let (mut cluster, url) = start(decklog_program(), 3, &[]).await;
    let learner = add_learner(&mut cluster).await;
    cluster.launch(learner).await;
    let report = finds(&url, &["warning quorum"]).await.says("--max-learners allows: m3.");
    report.run_remedy(&url, "etcdctl member promote").await;
    finds(&url, &[]).await;
}

#[tokio::test]
async fn frequent_elections_are_found() {
    for binary in server_binaries() {
        let (cluster, url) = start(&binary, 3, &[]).await;
        for transfer in 0..6 {
            cluster.transfer_leadership_to(transfer % 2).await;
        }
        finds(&url, &["warning elections"]).await.says("since the member started");
    }
}

#[tokio::test]
async fn two_clusters_are_distinguished_even_with_equal_ids() {
    for binary in server_binaries() {
        let (one, unrelated) = tokio::join!(Server::start(&binary, &[]), Server::start(&binary, &[]));
        let (url, peer_url) = (one.launch.client_url(), one.launch.peer_url());
        finds(&format!("{url},{}", unrelated.launch.client_url()), &["problem split"])
            .await
            .says("different clusters");
        let flags = [
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster=one={peer_url}"),
        ];
        let duplicate = Server::start(&binary, &[&flags[0], &flags[1]]).await;
        ctl(&url, "put key value").await;
        finds(&format!("{url},{}", duplicate.launch.client_url()), &["problem split"])
            .await
            .says("different data");
        drop(duplicate);
        finds(&url, &[]).await;
    }
}

#[tokio::test]
async fn a_forced_member_beside_its_old_cluster_is_found() {
    for binary in server_binaries() {
        let (mut cluster, url) = start(&binary, 3, &[]).await;
        for (from, to) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
            cluster.network.set(from, to, Link { is_blocked: true, ..Link::default() });
        }
        cluster.kill(2);
        cluster.add_flags(2, &["--force-new-cluster"]);
        cluster.launch(2).await;
        finds(&url, &["problem split"]).await.says("do not form a single cluster");
    }
}

#[tokio::test]
async fn a_split_brain_that_only_the_members_see_is_reported() {
    let (mut cluster, url) = start(decklog_program(), 3, &["--initial-cluster-state=auto"]).await;
    cluster.kill(2);
    let peer_url = cluster.peer_url(2);
    let flags =
        [format!("--initial-advertise-peer-urls={peer_url}"), format!("--initial-cluster=one={peer_url}")];
    let launch = Launch::new(decklog_program(), &[&flags[0], &flags[1]]);
    let conflicting = Server::launch(Launch { peer_port: cluster.peer_port(2), ..launch }).await;
    cluster.network.set_process(2, conflicting.process.id());
    finds(&url, &["problem split", "problem unreachable", "skipped"])
        .await
        .says("The member reports a split brain");
    drop(conflicting);
    cluster.launch(2).await;
    finds(&url, &[]).await;
}

#[tokio::test]
async fn a_waiting_member_is_quoted() {
    let [mut launch, absent] =
        [(); 2].map(|()| Launch::new(decklog_program(), &["--initial-cluster-state=auto"]));
    launch.more_flags.push(format!(
        "--initial-cluster=one={},absent={}",
        launch.peer_url(),
        absent.peer_url()
    ));
    let _process = launch.spawn();
    let report = until_report(&launch.client_url(), |report| report.has("membership failed: ")).await;
    assert!(report.has_only(&["problem unreachable", "skipped"]), "{}", report.0);
}
