//! Tests of `decklog doctor` and other tools in clusters with a standby, or with a leader that has `--avoid-leading`.

use super::*;
use crate::cluster::standby::{add_standby, revert_unnoticed};
use crate::support::server::Server;

/// Starts a cluster whose last member is the standby `dr-3`. Returns the cluster, the first voter's URL and the
/// standby's URL.
async fn with_standby(voters: usize) -> (Cluster, String, String) {
    let flags = ["--strict-reconfig-check=false", "--bcrypt-cost=4"];
    let mut cluster = Cluster::start_with(voters, Options::with_flags(&flags)).await;
    let standby = add_learner(&mut cluster).await;
    let mut peers: Vec<_> =
        (0..voters).map(|voter| format!("m{voter}={}", cluster.peer_url(voter))).collect();
    peers.push(format!("dr-3={}", cluster.peer_url(standby)));
    cluster
        .add_flags(standby, &["--standby", "--name=dr-3", &format!("--initial-cluster={}", peers.join(","))]);
    cluster.launch(standby).await;
    let [voter, standby] = [0, standby].map(|member| cluster.urls()[member].clone());
    (cluster, voter, standby)
}

/// Repeats a command until it has this exit code and prints this text. Returns its output.
async fn until_output(args: &str, code: i32, text: &str) -> String {
    let mut last = String::new();
    let found = wait_for(async || {
        let output = decklog(args).await;
        last = output.stdout_text() + &output.stderr_text();
        (output.code == Some(code) && last.contains(text)).then(|| output.stdout_text())
    });
    found.await.unwrap_or_else(|| panic!("{args}: {last}"))
}

#[tokio::test]
async fn a_standby_is_listed_with_its_lag_and_hash() {
    let (mut cluster, voter, standby) = with_standby(3).await;
    let revision = cluster.put_at(0, "key", "value").await;
    let both = format!("{standby},{voter}");
    finds(&voter, &["skipped"]).await.says("3 members running").says("dr-3 is a standby.");
    finds(&format!("{both} --hash"), &[]).await.says("dr-3 is a standby, with a lag of").says("matches");
    finds(&format!("{standby} --hash"), &["skipped"])
        .await
        .says("with a lag of")
        .says("Its hash at revision 2:");
    ctl(&voter, &format!("compaction --physical {revision}")).await;
    finds(&format!("{both} --hash"), &[]).await.says("matches");

    cluster.kill(3);
    finds(&voter, &["warning standby"]).await.says("No voter is connected");
    until_output(&format!("move status --endpoints={voter}"), 0, "The next member may stop").await;
    until_output(&format!("ctl endpoint health --cluster --endpoints={voter}"), 0, "is healthy").await;
}

#[tokio::test]
async fn a_standby_blocks_no_resize_and_shows_its_lag_without_a_login_or_a_voter() {
    let (mut cluster, voter, standby) = with_standby(1).await;
    restart(&mut cluster, 0, &["--name=db-0"]).await;
    until_output(&format!("resize 1 --timeout=30s --endpoints={voter}"), 0, "Voters: db-0.").await;
    enable_auth(&voter).await;
    finds(&format!("{standby},{voter} --user=root:classified --hash"), &[]).await.says("matches");
    let alone = format!("{standby} --user=root:classified");
    finds(&alone, &["skipped"]).await.says("with a lag of").says("does not accept logins");
    cluster.kill(0);
    finds(&alone, &["problem standby", "skipped"]).await.says("Fail over");
}

#[tokio::test]
async fn a_diverged_standby_is_found() {
    let voter = Server::start(decklog_program(), &[]).await;
    let member = Server::launch(add_standby(&voter, &["--corrupt-check-time=1h"]).await).await;
    let standby = member.launch.client_url();
    let both = format!("{},{standby}", voter.launch.client_url());
    finds(&format!("{both} --hash"), &[]).await;
    let (voter, member) = revert_unnoticed(voter, member).await;
    finds(&format!("{both} --hash"), &["problem standby"]).await.says("The standby's hash differs");

    let _member = Server::launch(member.stop().await).await;
    finds(&both, &["problem standby"]).await.says("rejects reads");
    finds(&standby, &["problem standby", "skipped"]).await.says("If its data diverges");
    voter.kill();
    until_report(&standby, |report| report.has("Do not fail over")).await;
}

#[tokio::test]
async fn a_leader_that_avoids_leading_is_reported() {
    let (mut cluster, url) = start(decklog_program(), 3, &["--avoid-leading"]).await;
    finds(&url, &[]).await.says(", which has --avoid-leading.");
    restart(&mut cluster, 2, &["--avoid-leading=false"]).await;
    // Member 0 may transfer its leadership away before the doctor runs, but only once, so retry.
    let report = wait_for(async || {
        cluster.transfer_leadership_to(0).await;
        Report::fetch(&url).await.filter(|report| report.has_only(&["warning leader"]))
    });
    let report = report.await.expect("the leader is reported");
    report.run_remedy(&cluster.urls().join(","), "etcdctl move-leader").await;
    assert!(!finds(&url, &[]).await.has("--avoid-leading"));
}
