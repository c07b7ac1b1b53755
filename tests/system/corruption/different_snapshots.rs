//! Tests that members which were restored from different snapshots form no cluster.

use std::process::Command;

use super::{DivergentSnapshots, put, run, start_all};
use crate::cluster::backup::state_of;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

const DIFFERENT: &str = "were restored from different snapshots";

/// Starts the members, and checks that none becomes ready, and that each says why.
async fn assert_stay_apart(launches: &[Launch]) {
    let mut servers: Vec<_> = launches.iter().cloned().map(Server::spawn).collect();
    for server in &mut servers {
        assert!(server.wait_for_log("so they cannot form a cluster").await, "{}", server.launch.log());
        let response = http_client::get(server.launch.client_port, "/readyz");
        assert!(response.status == 503 && response.body.contains(DIFFERENT), "{}", response.body);
        assert!(!server.launch.log().contains("ready to serve"), "{}", server.launch.log());
    }
}

#[tokio::test]
async fn a_member_with_another_snapshot_serves_only_after_a_second_restore() {
    let snapshots = DivergentSnapshots::new().await;
    for flags in [&[][..], &["--initial-cluster-state=auto"]] {
        let members = ["right", "right", "wrong"].map(|value| (decklog_program(), value));
        let launches = snapshots.restore_unchanged(&members, flags);
        assert_stay_apart(&launches[1..]).await;
        let servers = start_all(&launches[..2]).await;
        put(&servers[0], "d", "new").await.expect("the key is put");
        assert_stay_apart(&launches[2..]).await;
        std::fs::remove_dir_all(launches[2].data_dir()).expect("the data is removed");
        snapshots.restore_member(&launches[2], "right");
        let restored = Server::launch(launches[2].clone()).await;
        assert_eq!(state_of(&restored).await.texts(), ["a=same", "b=right", "c=same", "d=new"]);
    }
}

#[tokio::test]
async fn snapshots_that_differ_only_in_leases_or_users_stay_apart() {
    let snapshots = DivergentSnapshots::without_snapshots();
    let source = Server::start(decklog_program(), &[]).await;
    let endpoints = format!("--endpoints={}", source.launch.client_url());
    snapshots.save(&source, "first");
    for (name, command) in [("lease", "lease grant 600"), ("role", "role add reader")] {
        run(Command::new(decklog_program()).args(["ctl", &endpoints]).args(command.split(' ')));
        snapshots.save(&source, name);
    }
    let members = ["first", "lease", "role"].map(|name| (decklog_program(), name));
    assert_stay_apart(&snapshots.restore_unchanged(&members, &[])).await;
}

/// The snapshots of two servers list different members, so the files differ although their contents are equal.
#[tokio::test]
async fn different_files_with_equal_contents_form_a_cluster() {
    let snapshots = DivergentSnapshots::without_snapshots();
    for name in ["one", "other"] {
        let source = Server::start(decklog_program(), &[]).await;
        put(&source, "key", "same").await.expect("the key is put");
        snapshots.save(&source, name);
    }
    let [one, other] = ["one", "other"].map(|name| std::fs::read(snapshots.file(name)).expect("it exists"));
    assert!(one != other, "the files are equal");
    start_all(&snapshots.restore_unchanged(&["one", "other"].map(|name| (decklog_program(), name)), &[]))
        .await;
}

#[tokio::test]
async fn directories_that_etcd_restored_are_compared_too() {
    let Some(etcd) = peer_or_skip("directories_that_etcd_restored_are_compared_too", "etcd") else { return };
    let snapshots = DivergentSnapshots::new().await;
    let members = ["right", "right", "wrong"].map(|value| (etcd.as_path(), value));
    let mut launches = snapshots.restore_unchanged(&members, &[]);
    launches.iter_mut().for_each(|launch| decklog_program().clone_into(&mut launch.program));
    let _servers = start_all(&launches[..2]).await;
    assert_stay_apart(&launches[2..]).await;
}
