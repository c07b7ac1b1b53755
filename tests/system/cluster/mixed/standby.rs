//! Tests that a standby and etcd never share a cluster. `backup::standby` tests the upgrade of a released standby.

use crate::cluster::doctor::{ctl, decklog};
use crate::cluster::standby::{
    add_learner, add_standby, check_is_refused, file_checksums, probe, start_voters,
};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

fn as_standby(mut launch: Launch) -> Launch {
    launch.more_flags.push("--standby".to_owned());
    launch
}

async fn run_move(voter: &Server, step: &str) -> (Option<i32>, String) {
    let output = decklog(&format!("move {step} --endpoints={}", voter.launch.client_url())).await;
    (output.code, output.stderr_text())
}

#[tokio::test]
async fn a_standby_does_not_join_etcd() {
    let Some(etcd) = peer_or_skip("a standby that joins etcd", "etcd") else { return };
    let (voters, _certificates) = start_voters(&etcd, 1, &[]).await;
    let existing = add_standby(&voters[0], &[]).await;
    let (mut auto, list) = (existing.clone(), voters[0].launch.flag("--initial-cluster").expect("it is set"));
    auto.more_flags.extend(["--initial-cluster-state=auto".to_owned(), format!("--initial-cluster={list}")]);
    for launch in [existing, auto] {
        assert!(!check_is_refused(launch).await.data_dir().exists());
    }
}

#[tokio::test]
async fn a_learner_of_etcd_becomes_no_standby_but_a_voter_ignores_the_flag() {
    let Some(etcd) = peer_or_skip("a learner of etcd as a standby", "etcd") else { return };
    let (voters, _certificates) = start_voters(&etcd, 1, &[]).await;
    let launch = Server::launch(add_learner(&voters[0], &[]).await).await.kill();
    let before = file_checksums(&launch.data_dir());
    check_is_refused(as_standby(launch.clone())).await;
    assert_eq!(file_checksums(&launch.data_dir()), before);

    let mut promoting = launch.clone();
    promoting.more_flags.push("--promote-when-ready".to_owned());
    let promoted = Server::launch(promoting).await;
    until("the learner is a voter", async || probe(&promoted, "/readyz/non_learner") == 200).await;
    promoted.stop().await;
    let mut voter = Server::launch(as_standby(launch)).await;
    assert!(voter.wait_for_log("ignoring --standby").await, "{}", voter.launch.log());
    ctl(&voters[0].launch.client_url(), "put needs quorum").await;
}

#[tokio::test]
async fn a_standby_runs_only_once_the_migration_is_finished() {
    let voter = Server::start(decklog_program(), &[]).await;
    assert_eq!(run_move(&voter, "back --to=3.6").await, (Some(0), String::new()));
    let launch = check_is_refused(add_standby(&voter, &[]).await).await;
    assert_eq!(run_move(&voter, "finish").await, (Some(0), String::new()));
    let standby = Server::launch(launch).await;
    assert_eq!(probe(&standby, "/readyz"), 200);

    let check = decklog(&format!("move check --endpoints={}", voter.launch.client_url())).await;
    assert!(check.code == Some(1) && check.stdout_text().contains("it has a standby"), "{check:?}");
    let (code, error) = run_move(&voter, "back --to=3.6").await;
    assert!(code == Some(1) && error.contains("the standby dr cannot run beside etcd"), "{error}");
    standby.stop().await;
    let (_, remedy) = error.trim().split_once("run etcdctl ").expect("the refusal names a command");
    ctl(&voter.launch.client_url(), remedy).await;
    assert_eq!(run_move(&voter, "back --to=3.6").await, (Some(0), String::new()));
}
