//! Tests of doctor findings that a real cluster produces only after a long time, by chance, or with a version that the
//! tests cannot run.

use std::time::{Duration, SystemTime};

use super::cluster_state::{ClusterState, Server};
use super::layout::Layout;
use super::report::Report;
use super::sample::{MemberState, Sample};
use crate::tools::scrape::Scrape;
use crate::wire::etcdserverpb as pb;

/// Returns a serving member. `metrics` holds extra metric lines for its first and its last sample.
fn server(metrics: [&str; 2]) -> Server {
    let [first, last] = metrics.map(|lines| Sample {
        taken: tokio::time::Instant::now(),
        state: Ok(MemberState {
            status: Default::default(),
            decklog_version: None,
            members: Vec::new(),
            quotas: None,
            read: Ok(()),
        }),
        metrics: Some(Scrape::new(&format!(
            "etcd_server_has_leader 1\netcd_server_id{{server_id=\"0\"}} 1\n{lines}"
        ))),
        not_ready: None,
        certificate_expiry: None,
    });
    Server {
        url: "a".to_owned(),
        is_endpoint: true,
        member: None,
        first,
        last,
        allows_anonymous: None,
        usage: None,
        standby_hash: None,
        du_by_snapshot: Default::default(),
    }
}

fn decklog(lines: &str) -> Server {
    server([format!("decklog_build_info{{version=\"1\"}} 1\n{lines}").as_str(); 2])
}

fn status(sample: &mut Sample) -> &mut pb::StatusResponse {
    &mut sample.state.as_mut().ok().unwrap().status
}

/// Runs all checks at Unix time 100,000, and returns the text of the problems and warnings.
fn findings_text(servers: impl Into<Vec<Server>>) -> String {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100_000);
    let cluster = ClusterState {
        servers: servers.into(),
        members: Default::default(),
        hashes: None,
        stale_read: None,
        client_certificate_expiry: None,
        now,
    };
    Report::from_state(&cluster)
        .text(Layout::PLAIN)
        .split("\n\n")
        .skip(1)
        .filter(|part| !part.starts_with("SKIPPED"))
        .collect()
}

/// Returns the findings for two samples, each with the number of all fsyncs, that of the slow ones, and their seconds.
fn disk_findings(samples: [(u32, u32, f64); 2]) -> String {
    let name = "etcd_disk_wal_fsync_duration_seconds";
    let [first, last] = samples.map(|(all, slow, seconds)| {
        format!("{name}_count {all}\n{name}_sum {seconds}\n{name}_bucket{{le=\"0.016\"}} {}", all - slow)
    });
    findings_text([server([&first, &last])])
}

#[test]
fn disk_check_uses_the_interval_if_it_has_enough_fsyncs() {
    assert_eq!(disk_findings([(1000, 500, 10.0), (1100, 502, 10.2)]), "");
    assert!(disk_findings([(1000, 500, 10.0), (1099, 500, 10.1)]).contains("Since startup, 500 of 1099"));
    assert!(disk_findings([(90_000, 0, 90.0), (90_100, 20, 91.0)]).contains("During this run, 20 of 100"));
}

#[test]
fn a_disk_too_slow_for_a_hundred_fsyncs_is_found_after_a_long_healthy_uptime() {
    let healthy = (50_000_000, 0, 50_000.0);
    let text = disk_findings([healthy, (50_000_010, 10, 50_005.0)]);
    assert!(text.contains("During this run, 10 WAL fsyncs took 500 ms on average"), "{text}");
    assert_eq!(disk_findings([healthy, (50_000_004, 1, 50_000.5)]), "", "one spike is no finding");
    assert_eq!(disk_findings([healthy, healthy]), "");
}

#[test]
fn a_small_fragmented_store_cancelled_watches_and_rare_elections_are_healthy() {
    let lines = |cancelled| {
        format!(
            "grpc_server_handled_total{{grpc_code=\"Unavailable\",grpc_method=\"Watch\"}} {cancelled}\n\
             etcd_server_leader_changes_seen_total 20\nprocess_start_time_seconds 0\n\
             etcd_server_quota_backend_bytes 2.147483648e+09"
        )
    };
    let mut member = server([&lines(0), &lines(500)]);
    *status(&mut member.last) =
        pb::StatusResponse { db_size: 90 << 20, db_size_in_use: 1 << 20, ..Default::default() };
    assert_eq!(findings_text([member]), "");
}

#[test]
fn an_election_during_the_run_is_not_a_split_brain() {
    let with_terms = |first, last| {
        let mut member = server([""; 2]);
        (status(&mut member.first).raft_term, status(&mut member.last).raft_term) = (first, last);
        member
    };
    assert_eq!(findings_text([with_terms(2, 2), with_terms(2, 3)]), "");
    assert!(findings_text([with_terms(2, 2), with_terms(3, 3)]).starts_with("PROBLEM  split"));
}

#[test]
fn etcd_versions_that_lose_data_are_reported() {
    for (version, loses) in
        [("3.5.0", true), ("3.5.2", true), ("3.5.3", false), ("3.5.21", false), ("3.6.0", false)]
    {
        let mut member = server([""; 2]);
        status(&mut member.last).version = version.to_owned();
        assert_eq!(findings_text([member]).contains("can lose data"), loses, "{version}");
    }
}

#[test]
fn a_backup_is_behind_only_if_no_member_saves() {
    let behind = || decklog("decklog_backup_enabled 1\ndecklog_backup_unsaved_seconds 300");
    assert!(findings_text([behind()]).contains("the last 5 min"));
    assert_eq!(findings_text([behind(), decklog("decklog_backup_last_save_timestamp_seconds 99990")]), "");
}

#[test]
fn a_shared_finding_appears_once_and_names_cannot_control_the_terminal() {
    let named = |name: &str| Server { url: name.to_owned(), ..decklog("decklog_disk_full 1") };
    let text = findings_text([named("ü\x1b[2J"), named("b")]);
    assert!(
        text.starts_with("PROBLEM  disk (b, ü [2J)\n         The disk is full.\n         Expand the"),
        "{text}"
    );
    assert_eq!(text.lines().count(), 3);
}

#[test]
fn a_long_command_is_continued_only_where_the_shell_allows_it() {
    let text = r"Run `a b` or `save --cert 'my new files/it'\''s here' --key k`, and wait.";
    assert_eq!(
        Layout { columns: 24, has_colour: false }.wrapped(2, text),
        "  Run `a b` or\n  `save --cert \\\n  'my new files/it'\\''s here' \\\n  --key k`, and wait.\n"
    );
}
