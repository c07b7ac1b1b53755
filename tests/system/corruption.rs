//! Tests the corruption checks, in which members compare their data. The tests corrupt one member by restoring it from
//! a snapshot with a different value. The members use peer TLS. `cluster/no_false_alarm.rs` tests clusters without
//! corruption.

mod different_snapshots;
mod standby;
mod tables;
mod with_etcd;

use std::path::{Path, PathBuf};
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tempfile::TempDir;
use tonic::Status;

use crate::cluster::doctor;
use crate::cluster::elections::STEADY;
use crate::support::captured::CapturedProcess;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::http_client;
use crate::support::scrape::Scrape;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::transfers::try_transfer;
use crate::support::until::{LIMIT, until, wait_for};

const PERIODIC_CHECK: &str = "--experimental-corrupt-check-time=100ms";
const STARTUP_CHECK: &str = "--feature-gates=InitialCorruptCheck=true";
const INCONSISTENCY_MESSAGE: &str = "found data inconsistency with peers";
/// The flags that `snapshot restore` takes from the command line of the member being restored.
const RESTORE_FLAGS: [&str; 4] =
    ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls="];

/// Two snapshots that differ in one value, and the certificates of the members.
struct DivergentSnapshots {
    dir: TempDir,
    authority: Authority,
}

impl DivergentSnapshots {
    fn without_snapshots() -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let authority = Authority::new(dir.path());
        authority.sign("peer", &CertificateOptions::default());
        Self { dir, authority }
    }

    async fn new() -> Self {
        let snapshots = Self::without_snapshots();
        for value in ["right", "wrong"] {
            let server = Server::start(decklog_program(), &[]).await;
            for (key, value) in [("a", "same"), ("b", value), ("c", "same")] {
                put(&server, key, value).await.expect("the key is put");
            }
            snapshots.save(&server, value);
        }
        snapshots
    }

    fn save(&self, server: &Server, value: &str) {
        let endpoints = format!("--endpoints={}", server.launch.client_url());
        run(Command::new(decklog_program()).args(["snapshot", "save", &endpoints]).arg(self.file(value)));
    }

    fn file(&self, value: &str) -> PathBuf {
        self.dir.path().join(value)
    }

    /// Restores a cluster without starting it. `members` lists each member's binary and snapshot name. For an etcd
    /// member, `etcdutl` must be in the same directory as the etcd binary.
    ///
    /// Decklog members with different snapshots would refuse each other. They are given the same record of their
    /// restore, as if the data had been corrupted after it.
    fn restore(&self, members: &[(&Path, &str)], flags: &[&str]) -> Vec<Launch> {
        let launches = self.restore_unchanged(members, flags);
        for launch in launches.iter().filter(|launch| launch.program == decklog_program()) {
            let path = launch.data_dir().join("member/auto.json");
            let text = std::fs::read(&path).expect("the restore has written the file");
            let mut state: serde_json::Value = serde_json::from_slice(&text).expect("the file is JSON");
            state.as_object_mut().expect("it is an object").remove("checksum");
            state["own"]["restored_checksum"] = 1.into();
            std::fs::write(path, state.to_string()).expect("the file is written");
        }
        launches
    }

    /// Restores a cluster as an operator would, without starting it.
    fn restore_unchanged(&self, members: &[(&Path, &str)], flags: &[&str]) -> Vec<Launch> {
        let mut launches: Vec<_> = members.iter().map(|(binary, _)| Launch::new(binary, flags)).collect();
        let url = |launch: &Launch| format!("https://127.0.0.1:{}", launch.peer_port);
        let all: Vec<_> = (0..).zip(&launches).map(|(index, one)| format!("m{index}={}", url(one))).collect();
        for (index, (launch, (_, value))) in launches.iter_mut().zip(members).enumerate() {
            launch.more_flags.extend([
                format!("--name=m{index}"),
                format!("--initial-cluster={}", all.join(",")),
                format!("--listen-peer-urls={}", url(launch)),
                format!("--initial-advertise-peer-urls={}", url(launch)),
                format!("--peer-cert-file={}", self.authority.file("peer.crt")),
                format!("--peer-key-file={}", self.authority.file("peer.key")),
                format!("--peer-trusted-ca-file={}", self.authority.file("ca.crt")),
                "--peer-client-cert-auth=true".to_owned(),
            ]);
            self.restore_member(launch, value);
        }
        launches
    }

    fn restore_member(&self, launch: &Launch, value: &str) {
        let (args, binary) = (launch.args(), &launch.program);
        let shared = RESTORE_FLAGS.iter().filter_map(|flag| args.iter().rfind(|arg| arg.starts_with(flag)));
        let tool =
            if binary == decklog_program() { binary.clone() } else { binary.with_file_name("etcdutl") };
        run(Command::new(tool).args(["snapshot", "restore"]).arg(self.file(value)).args(shared));
    }

    /// Restores three Decklog members, the last of them from the snapshot with the wrong value.
    fn restore_three(&self, flags: &[&str]) -> Vec<Launch> {
        self.restore(&["right", "right", "wrong"].map(|value| (decklog_program(), value)), flags)
    }
}

fn run(command: &mut Command) {
    let output = CapturedProcess::run(command, "", LIMIT).expect("the command ends");
    assert_eq!(output.code, Some(0), "{command:?}: {}", output.stderr_text());
}

async fn start_all(launches: &[Launch]) -> Vec<Server> {
    let mut servers: Vec<_> = launches.iter().cloned().map(Server::spawn).collect();
    for server in &mut servers {
        server.wait_until_it_serves().await;
    }
    servers
}

fn with_flag(launch: &Launch, flag: &str) -> Launch {
    let mut launch = launch.clone();
    launch.more_flags.push(flag.to_owned());
    launch
}

async fn put(server: &Server, key: &'static str, value: &'static str) -> Result<i64, Status> {
    let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    let response = KvClient::new(server.channel.clone()).put(request).await?;
    Ok(response.into_inner().header.expect("a header").revision)
}

async fn compact(server: &Server, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    KvClient::new(server.channel.clone()).compact(request).await.expect("the compaction succeeds");
}

async fn id(server: &Server) -> u64 {
    let status = MaintenanceClient::new(server.channel.clone()).status(pb::StatusRequest {}).await;
    status.expect("the member answers").into_inner().header.expect("a header").member_id
}

/// The members that have the CORRUPT alarm.
async fn alarms(server: &Server) -> Vec<u64> {
    let request = pb::AlarmRequest { alarm: pb::AlarmType::Corrupt.into(), ..Default::default() };
    let mut client = MaintenanceClient::new(server.channel.clone());
    let response = wait_for(async || client.alarm(request).await.ok()).await.expect("the alarms are listed");
    response.into_inner().alarms.iter().map(|alarm| alarm.member_id).collect()
}

async fn first_alarms(server: &Server) -> Vec<u64> {
    let raised = wait_for(async || Some(alarms(server).await).filter(|alarms| !alarms.is_empty())).await;
    raised.unwrap_or_else(|| panic!("there is no alarm:\n{}", server.launch.log()))
}

/// Returns the number of corruption checks of kind `check` that had `result`, summed over `servers`.
fn checks(servers: &[Server], check: &str, result: &str) -> f64 {
    let count = |server: &Server| {
        let scrape = Scrape::parse(&http_client::get(server.launch.client_port, "/metrics").body);
        scrape.find("decklog_corruption_checks_total", &[("check", check), ("result", result)])
    };
    servers.iter().filter_map(count).sum()
}

/// Waits for the server to exit, and asserts that the cause is a data inconsistency with its peers.
async fn assert_stops(server: Server) {
    let (status, launch) = server.ended().await;
    let log = launch.log();
    assert!(status.code() == Some(1) && log.contains(INCONSISTENCY_MESSAGE), "{status}: {log}");
}

#[tokio::test]
async fn periodic_check_identifies_the_corrupt_member() {
    let snapshots = DivergentSnapshots::new().await;
    let launches = snapshots.restore_three(&[PERIODIC_CHECK]);
    // Starting only the two intact members makes one of them the leader.
    let mut servers = start_all(&launches[..2]).await;
    until("a check finds a member missing", async || checks(&servers, "periodic", "incomplete") > 0.0).await;
    assert_eq!(alarms(&servers[0]).await, [0; 0]);
    servers.push(Server::launch(launches[2].clone()).await);
    assert_eq!(first_alarms(&servers[0]).await, [id(&servers[2]).await]);
    let refused = put(&servers[0], "d", "new").await.expect_err("the alarm stops writes");
    assert_eq!(refused.message(), "etcdserver: corrupt cluster");
    assert!(checks(&servers, "periodic", "different") > 0.0);
}

#[tokio::test]
async fn only_a_majority_identifies_the_corrupt_member() {
    let snapshots = DivergentSnapshots::new().await;
    let launches = snapshots.restore_three(&[STEADY]);
    let mut servers = start_all(&[launches[1].clone(), with_flag(&launches[2], PERIODIC_CHECK)]).await;
    let target = id(&servers[1]).await;
    until("the wrong member leads", async || {
        drop(try_transfer(servers[0].channel.clone(), target).await);
        servers[1].metric("etcd_server_is_leader") > 0.0
    })
    .await;
    assert_eq!(first_alarms(&servers[0]).await, [0]);
    servers.push(Server::launch(launches[0].clone()).await);
    until("the leader names itself", async || alarms(&servers[0]).await == [0, target]).await;
}

#[tokio::test]
async fn a_compaction_reveals_the_member_that_differs() {
    let snapshots = DivergentSnapshots::new().await;
    let servers =
        start_all(&snapshots.restore_three(&["--experimental-compact-hash-check-time=100ms", STEADY])).await;
    let revision = put(&servers[0], "d", "new").await.expect("the key is put");
    assert_eq!(alarms(&servers[0]).await, [0; 0]);
    // No write follows, so the compaction's revision is also the current revision.
    compact(&servers[0], revision).await;
    assert_eq!(first_alarms(&servers[0]).await, [id(&servers[2]).await]);
}

#[tokio::test]
async fn an_overwritten_difference_raises_no_alarm() {
    let snapshots = DivergentSnapshots::new().await;
    let servers = start_all(&snapshots.restore_three(&["--compact-hash-check-time=100ms", STEADY])).await;
    compact(&servers[0], put(&servers[0], "b", "new").await.expect("the key is put")).await;
    until("the present data is compared", async || checks(&servers, "compaction", "equal") > 0.0).await;
    assert!(servers.iter().any(|server| server.launch.log().contains("compaction hashes differ")));
    let calls = || -> f64 {
        let hashes = servers.iter().map(|server| server.metric("etcd_mvcc_hash_rev_duration_seconds_count"));
        hashes.sum()
    };
    let before = calls();
    compact(&servers[0], put(&servers[0], "d", "new").await.expect("the key is put")).await;
    until("the next compaction is checked", async || checks(&servers, "compaction", "equal") > 1.0).await;
    assert_eq!((calls() - before, alarms(&servers[0]).await), (2.0, vec![]), "one call to each follower");
}

#[tokio::test]
async fn a_member_that_differs_does_not_start() {
    let snapshots = DivergentSnapshots::new().await;
    let launches = snapshots.restore_three(&[]);
    let mut servers = start_all(&[with_flag(&launches[0], STARTUP_CHECK), launches[1].clone()]).await;
    assert_stops(Server::spawn(with_flag(&launches[2], "--experimental-initial-corrupt-check"))).await;
    assert_eq!(alarms(&servers[0]).await, [0; 0]);
    // When only two members run and they disagree, neither is known to be right, so even the intact one refuses to
    // start.
    drop(servers.remove(0));
    let wrong = Server::launch(launches[2].clone()).await;
    drop(servers);
    assert_stops(Server::spawn(with_flag(&launches[1], STARTUP_CHECK))).await;
    // A hanging member does not delay the startup of a member whose data a majority confirms.
    let _second = Server::launch(launches[1].clone()).await;
    wrong.signal("STOP");
    let with_long_timeout = with_flag(&with_flag(&launches[0], STARTUP_CHECK), "--election-timeout=50000");
    Server::launch(with_long_timeout).await;
}

/// Talos passes each feature gate in a separate `--feature-gates` flag, and its users cannot change that.
#[tokio::test]
async fn repeated_feature_gate_flags_stop_a_corrupt_member() {
    let snapshots = DivergentSnapshots::new().await;
    let launches = snapshots.restore_three(&[STARTUP_CHECK, "--feature-gates=CompactHashCheck=true"]);
    let _servers = start_all(&launches[..2]).await;
    assert_stops(Server::spawn(launches[2].clone())).await;
}

#[tokio::test]
async fn the_doctor_compares_the_data_on_request() {
    let snapshots = DivergentSnapshots::new().await;
    for binary in doctor::server_binaries() {
        let members = ["right", "right", "wrong"].map(|value| (binary.as_path(), value));
        let servers = start_all(&snapshots.restore(&members, &[])).await;
        let url = servers[0].launch.client_url();
        doctor::finds(&url, &[]).await;
        doctor::finds(&format!("{url} --hash"), &["problem data"]).await.says("(m0, m1)").says("(m2)");
    }
}

/// `decklog doctor` must find a member that lacks five revisions, although far more writes occur between its two
/// samples.
#[tokio::test]
async fn the_doctor_finds_lost_revisions_among_writes() {
    let snapshots = DivergentSnapshots::without_snapshots();
    let source = Server::start(decklog_program(), &[]).await;
    for name in ["older", "newer"] {
        for _ in 0..5 {
            put(&source, "key", name).await.expect("the key is put");
        }
        snapshots.save(&source, name);
    }
    for binary in doctor::server_binaries() {
        let members = ["newer", "newer", "older"].map(|name| (binary.as_path(), name));
        let mut servers = start_all(&snapshots.restore(&members, &["--strict-reconfig-check=false"])).await;
        let url = servers[0].launch.client_url();
        let writes = async {
            let mut pace = tokio::time::interval(std::time::Duration::from_millis(10));
            pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                pace.tick().await;
                drop(put(&servers[0], "key", "value").await);
            }
        };
        let args = format!("{url} --interval=5s");
        let report = tokio::select! {
            report = doctor::finds(&args, &["problem split"]) => report,
            never = writes => never,
        };
        assert!(report.remedy().contains("replace the inconsistent one"));
        report.says(&format!("and {} have different data", servers[2].launch.client_url()));

        let wrong = servers.pop().expect("there are three");
        let (id, launch) = (id(&wrong).await, wrong.kill());
        std::fs::remove_dir_all(launch.data_dir()).expect("the data is removed");
        doctor::finds(&url, &["problem unreachable", "skipped"]).await;
        doctor::ctl(&url, &format!("member remove {id:x}")).await;
        doctor::ctl(&url, &format!("member add m2 --peer-urls=https://127.0.0.1:{}", launch.peer_port)).await;
        let _replaced = Server::launch(with_flag(&launch, "--initial-cluster-state=existing")).await;
        doctor::finds(&format!("{url} --hash"), &[]).await;
    }
}
