//! Tests of `decklog doctor` and other tools in clusters with a standby, or with a leader that has `--avoid-leading`.

use super::*;

/// Starts a cluster whose last member is the standby `dr-3`. Returns the cluster, the first voter's URL and the
/// standby's URL.
async fn with_standby(binary: &Path, voters: usize) -> (Cluster, String, String) {
    let flags = ["--strict-reconfig-check=false", "--bcrypt-cost=4"];
    let options = Options { binary: binary.to_owned(), ..Options::with_flags(&flags) };
    let mut cluster = Cluster::start_with(voters, options).await;
    let standby = add_learner(&mut cluster).await;
    let mut peers: Vec<_> =
        (0..voters).map(|voter| format!("m{voter}={}", cluster.peer_url(voter))).collect();
    peers.push(format!("dr-3={}", cluster.peer_url(standby)));
    cluster.launch_of_stopped(standby).program = decklog_program().to_owned();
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
async fn a_standby_is_listed_with_its_lag_and_hash_and_blocks_no_migration() {
    for binary in server_binaries() {
        let (mut cluster, voter, standby) = with_standby(&binary, 3).await;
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

        let json = until_output(&format!("move check -w json --endpoints={both}"), 0, "standby").await;
        let members = &serde_json::from_str::<Value>(&json).expect("JSON")["members"];
        assert!(members[3]["lag_seconds"].is_number() && members[3]["diverged"] == false, "{json}");
        assert!(members[3]["hash"].is_number() && members[3]["hash"] == members[0]["hash"], "{json}");
        let alone = until_output(&format!("move status --endpoints={standby}"), 1, "add a voter").await;
        assert!(alone.contains("has a lag of") && alone.contains(&members[0]["hash"].to_string()), "{alone}");

        cluster.kill(3);
        finds(&voter, &["warning standby"]).await.says("No voter is connected");
        until_output(&format!("move check --endpoints={both}"), 0, "dr-3 is unreachable").await;
        until_output(&format!("move status --endpoints={voter}"), 0, "The next member may stop").await;
        until_output(&format!("ctl endpoint health --cluster --endpoints={voter}"), 0, "is healthy").await;
    }
}

#[tokio::test]
async fn a_standby_uses_a_learner_slot_only_in_a_mixed_cluster() {
    let (mut cluster, voter, standby) = with_standby(decklog_program(), 3).await;
    let both = format!("{voter},{standby}");
    until_output(&format!("move back --to=3.5 --endpoints={voter}"), 0, "").await;
    let report = finds(&both, &["warning quorum"]).await.says("--max-learners allows: dr-3.");
    cluster.kill(3);
    report.run_remedy(&voter, "decklog move finish").await;
    cluster.launch(3).await;
    finds(&both, &[]).await;
}

#[tokio::test]
async fn a_standby_blocks_no_resize_and_shows_its_lag_without_a_login_or_a_voter() {
    let (mut cluster, voter, standby) = with_standby(decklog_program(), 1).await;
    restart(&mut cluster, 0, &["--name=db-0"]).await;
    until_output(&format!("resize 1 --timeout=30s --endpoints={voter}"), 0, "Voters: db-0.").await;
    enable_auth(&voter).await;
    finds(&format!("{standby},{voter} --user=root:classified --hash"), &[]).await.says("matches");
    let alone = format!("{standby} --user=root:classified");
    finds(&alone, &["skipped"]).await.says("with a lag of").says("does not accept logins");
    cluster.kill(0);
    finds(&alone, &["problem standby", "skipped"]).await.says("Fail over");
}

/// bbolt has no checksums of values, so etcd does not notice that one was changed.
#[tokio::test]
async fn a_diverged_standby_is_found() {
    let Some(etcd) = peer_or_skip("a_diverged_standby_is_found", "etcd") else { return };
    let (mut cluster, voter, standby) = with_standby(&etcd, 1).await;
    cluster.put_at(0, "key", "first value").await;
    let both = format!("{voter},{standby}");
    finds(&format!("{both} --hash"), &[]).await;
    cluster.stop(0).await;
    until_report(&standby, |report| report.has("restore the backup")).await;
    let mut change = Command::new("sed");
    change.env("LC_ALL", "C").args(["-i", "s/first value/other value/g"]);
    change.arg(cluster.data_dir(0).join("member/snap/db"));
    assert_eq!(run(change).await.code, Some(0));
    cluster.launch(0).await;
    finds(&format!("{both} --hash"), &["problem standby"]).await.says("The standby's hash differs");
    // With one voter, this command fails anyway.
    until_output(&format!("move status --endpoints={both}"), 1, "dr-3 differs").await;

    restart(&mut cluster, 1, &["--corrupt-check-time=100ms"]).await;
    finds(&both, &["problem standby"]).await.says("rejects reads");
    finds(&standby, &["problem standby", "skipped"]).await.says("If its data diverges");
    until_output(&format!("move status --endpoints={standby}"), 1, "differs").await;
    cluster.kill(0);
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
