//! Tests of `decklog doctor` against Decklog and etcd clusters. This file holds the shared helpers, and checks that
//! healthy clusters produce no findings. The submodules inject faults and apply the suggested remedies.

mod access;
mod members;
mod outages;
mod output;
mod resources;
mod standby;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures_util::future::join_all;
use serde_json::Value;

use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::{add_member, list_members};
use crate::cluster::releases::{previous_binary, released_binary};
use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::peer_or_skip;
use crate::support::server::decklog_program;
use crate::support::until::{LIMIT, until, until_within, wait_for};

/// Findings that a busy machine can cause through slow disks and leader changes. They are ignored unless a test expects
/// them.
const BUSY_MACHINE: [&str; 2] = ["warning disk", "warning elections"];

/// The finding that every two-voter cluster gets.
const TWO_VOTERS: &str = "warning quorum";

/// The JSON output of one `decklog doctor` run.
pub struct Report(Value);

impl Report {
    /// Runs the doctor once. `args` holds the endpoints, followed by further flags. Returns `None` if no endpoint
    /// responds.
    async fn fetch(args: &str) -> Option<Self> {
        let interval = if args.contains("--interval") { "" } else { "--interval=200ms" };
        let output = decklog(&format!("doctor -w json {interval} --endpoints={args}")).await;
        if output.stderr_text().contains("no Decklog or etcd member responded") {
            return None;
        }
        let report = Self(
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", output.stderr_text())),
        );
        let has_problem = report.findings().any(|finding| finding["level"] == "problem");
        assert_eq!(output.code, Some(has_problem.into()), "{}", report.0);
        for remedy in report.findings().map(|finding| finding["remedy"].to_string().to_lowercase()) {
            assert!(
                !["force", "continue-alone", "delete"].iter().any(|word| remedy.contains(word)),
                "{remedy}"
            );
        }
        Some(report)
    }

    fn findings(&self) -> impl Iterator<Item = &Value> {
        self.0["findings"].as_array().expect("a list").iter()
    }

    /// Checks whether the report has exactly these findings, each given as level and check, such as `problem quorum`.
    /// All skipped checks count as one `skipped`. A problem must not be reported twice.
    fn has_only(&self, expected: &[&str]) -> bool {
        let problems = self.findings().filter(|finding| finding["level"] == "problem").count();
        let kinds = self.findings().map(|finding| match finding["level"].as_str().expect("a level") {
            "skipped" => "skipped".to_owned(),
            level => format!("{level} {}", finding["check"].as_str().expect("a check")),
        });
        let kinds =
            kinds.filter(|kind| expected.contains(&kind.as_str()) || !BUSY_MACHINE.contains(&kind.as_str()));
        kinds.collect::<BTreeSet<_>>() == expected.iter().map(ToString::to_string).collect()
            && problems == expected.iter().filter(|kind| kind.starts_with("problem")).count()
    }

    /// Returns the remedy of the report's only problem or warning, ignoring findings about disks and elections.
    pub fn remedy(&self) -> &str {
        let is_noise = |finding: &&Value| {
            finding["level"] == "skipped"
                || ["disk", "elections"].iter().any(|check| finding["check"] == *check)
        };
        let findings: Vec<_> = self.findings().filter(|finding| !is_noise(finding)).collect();
        assert_eq!(findings.len(), 1, "{:#}", self.0);
        findings[0]["remedy"].as_str().expect("a remedy")
    }

    /// Runs the commands in the report's remedy that start with `prefix`, exactly as printed. Returns their output.
    async fn run_remedy(&self, url: &str, prefix: &str) -> String {
        let commands = self.remedy().split('`').skip(1).step_by(2);
        let commands: Vec<_> = commands.filter(|command| command.starts_with(prefix)).collect();
        assert!(!commands.is_empty(), "{}", self.remedy());
        shell(url, &commands.join(" && ")).await
    }

    fn has(&self, text: &str) -> bool {
        self.0.to_string().contains(text)
    }

    #[track_caller]
    pub fn says(self, text: &str) -> Self {
        assert!(self.has(text), "the report lacks {text:?}: {:#}", self.0);
        self
    }
}

/// Returns the server binaries to test: Decklog, and etcd if it is installed.
pub fn server_binaries() -> impl Iterator<Item = PathBuf> {
    let all = [decklog_program().to_owned()].into_iter().chain(peer_or_skip("the doctor with etcd", "etcd"));
    all.inspect(|binary| println!("with {}", binary.display()))
}

/// Reruns the doctor until its report has exactly these findings.
pub async fn finds(args: &str, expected: &[&str]) -> Report {
    until_report(args, |report| report.has_only(expected)).await
}

async fn until_report(args: &str, holds: impl Fn(&Report) -> bool) -> Report {
    let mut last = Value::Null;
    let found =
        wait_for(async || Report::fetch(args).await.inspect(|report| last = report.0.clone()).filter(&holds))
            .await;
    found.unwrap_or_else(|| panic!("unexpected report for {args}: {last}"))
}

pub async fn decklog(args: &str) -> Output {
    let mut command = Command::new(decklog_program());
    command.env_clear().args(args.split_whitespace());
    run(command).await
}

/// Runs a script in a shell whose `PATH` has only `decklog` and `etcdctl`, as an operator would. Returns its output.
async fn shell(endpoints: &str, script: &str) -> String {
    let dir = tempfile::tempdir().expect("a temporary folder");
    for name in ["decklog", "etcdctl"] {
        std::os::unix::fs::symlink(decklog_program(), dir.path().join(name)).expect("a new link");
    }
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).current_dir(&dir).env_clear().env("PATH", dir.path());
    command
        .env("ETCDCTL_ENDPOINTS", endpoints)
        .envs(["DIAL", "COMMAND"].map(|name| (format!("ETCDCTL_{name}_TIMEOUT"), "50s")));
    let output = run(command).await;
    assert_eq!(output.code, Some(0), "{script}: {output:?}");
    output.stdout_text()
}

/// Runs a command on another thread, because the test's thread forwards the traffic between the members.
async fn run(mut command: Command) -> Output {
    let output = tokio::task::spawn_blocking(move || CapturedProcess::run(&mut command, "", LIMIT));
    output.await.expect("no panic").expect("the command ends")
}

pub async fn ctl(url: &str, args: &str) {
    let output =
        decklog(&format!("ctl --dial-timeout=50s --command-timeout=50s --endpoints={url} {args}")).await;
    assert_eq!(output.code, Some(0), "{args}: {}", output.stderr_text());
}

async fn enable_auth(url: &str) {
    for args in ["user add root:classified", "user add monitor:classified", "auth enable"] {
        ctl(url, args).await;
    }
}

/// Starts a cluster, and waits until the doctor finds it healthy. Returns the cluster and its first member's URL.
async fn start(binary: &Path, size: usize, flags: &[&str]) -> (Cluster, String) {
    let flags = [&["--strict-reconfig-check=false", "--bcrypt-cost=4"], flags].concat();
    let cluster =
        Cluster::start_with(size, Options { binary: binary.to_owned(), ..Options::with_flags(&flags) }).await;
    let url = cluster.urls()[0].clone();
    finds(&url, if size == 2 { &[TWO_VOTERS] } else { &[] }).await;
    (cluster, url)
}

/// Returns the flags that leave a learner slot free for a rejoining voter while another learner exists. etcd 3.5 has no
/// such flag, and the doctor does not warn about it there.
fn spare_learner_flags(binary: &Path) -> &'static [&'static str] {
    if binary == decklog_program() { &["--max-learners=2"] } else { &[] }
}

async fn add_learner(cluster: &mut Cluster) -> usize {
    add(cluster, true).await
}

/// Adds a member without starting it, and returns its index. Waits until all members list it, because it may query any
/// of them when it joins.
async fn add(cluster: &mut Cluster, is_learner: bool) -> usize {
    let (added, peer_url) = cluster.prepare_member().await;
    until("the member is added", async || {
        add_member(cluster, 0, &peer_url, is_learner).await.is_ok()
            || list_members(cluster, 0).await.len() > added
    })
    .await;
    for member in 0..added {
        assert_eq!(list_members(cluster, member).await.len(), added + 1);
    }
    added
}

async fn restart(cluster: &mut Cluster, member: usize, flags: &[&str]) {
    cluster.stop(member).await;
    cluster.add_flags(member, flags);
    cluster.launch(member).await;
}

#[tokio::test]
async fn seven_healthy_members_give_no_finding_and_get_no_raft_entry() {
    for binary in server_binaries() {
        let (cluster, url) = start(&binary, 7, &[]).await;
        // An election adds a raft entry and may cause genuine findings, so the runs count only if they are all in one
        // term.
        until_within(3 * LIMIT, "ten runs in one term", async || {
            finds(&url, &[]).await;
            let (before, mut reports) = (cluster.status(0).await, Vec::new());
            for _ in 0..10 {
                reports.push(
                    Report::fetch(&format!("{url} --hash --dial-timeout=30s --command-timeout=30s")).await,
                );
            }
            let after = cluster.status(0).await;
            if after.raft_term != before.raft_term {
                return false;
            }
            assert_eq!(after.raft_index, before.raft_index, "the doctor has written to the log");
            for report in reports {
                let report = report.expect("the member answers").says("7 of 7 (quorum is 4)");
                assert!(report.has_only(&[]), "{:#}", report.0);
            }
            true
        })
        .await;
        let text = decklog(&format!("doctor --interval=0 --endpoints={url}")).await.stdout_text();
        assert!(
            text.starts_with("7 members running ")
                && text.contains("No compaction has run yet.")
                && text.contains("The members write no continuous backup.") == (binary == decklog_program()),
            "{text}"
        );
    }
}

/// The data directories are in memory, so no disk can be slow, and the test allows no findings at all.
#[tokio::test]
async fn a_hundred_runs_find_nothing_in_a_healthy_cluster() {
    for binary in server_binaries() {
        let memory = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
        let data_dir = |member: usize| format!("--data-dir={}/{member}", memory.path().display());
        let flags = [&["--strict-reconfig-check=false"], spare_learner_flags(&binary)].concat();
        let options = Options { binary, ..Options::with_flags(&flags) };
        let mut cluster =
            Cluster::start_customized(3, options, |member, launch| launch.more_flags.push(data_dir(member)))
                .await;
        let (url, learner) = (cluster.urls()[0].clone(), add_learner(&mut cluster).await);
        cluster.add_flags(learner, &[&data_dir(learner)]);
        cluster.launch(learner).await;
        finds(&url, &[]).await;
        let args = format!("{url} --dial-timeout=7s --interval=3s");
        for is_loaded in [false, true].repeat(5) {
            let load = async {
                loop {
                    let revisions =
                        join_all((0..30).map(|put| cluster.put_at(put % 3, "key", "value"))).await;
                    decklog(&format!("ctl --endpoints={url} compaction {}", revisions[0])).await;
                }
            };
            let reports = tokio::select! {
                reports = join_all((0..10).map(|_| Report::fetch(&args))) => reports,
                never = load, if is_loaded => never,
            };
            for report in reports {
                let report = report.expect("the member answers");
                assert_eq!(report.findings().count(), 0, "{:#}", report.0);
            }
        }
    }
}

#[tokio::test]
async fn an_older_release_is_reported_and_unsupported_checks_are_skipped() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let Some(old) = released_binary("f7bf632", dir.path()) else { return };
    let Some(previous) = previous_binary(dir.path()) else { return };
    let mut cluster = Cluster::start_with(3, Options { binary: old, ..Options::default() }).await;
    let url = cluster.urls()[0].clone();
    cluster.replace_binary(0, &previous).await;
    finds(&url, &["warning version", "skipped"]).await.says("Decklog 0.3.0 (m1, m2)");
}
