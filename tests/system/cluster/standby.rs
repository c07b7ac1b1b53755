//! Tests of `--standby`, partly with peer TLS: its entry in the member list, its lag, and what it must not propose. Its
//! failover, backup and corruption checks are tested in `auto::standby`, `backup::standby` and `corruption::standby`,
//! and its refusal beside etcd in `mixed::standby`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::backup::put;
use crate::cluster::doctor::ctl;
use crate::cluster::elections::STEADY;
use crate::cluster::members::retry_until_ok;
use crate::cluster::membership::retry_while_unhealthy;
use crate::cluster::tls::{authority, certificates};
use crate::support::captured::CapturedProcess;
use crate::support::directories::{copy_tree, file_content};
use crate::support::http_client;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

pub const LAG: &str = "decklog_standby_lag_seconds";
pub const REVISION: &str = "etcd_debugging_mvcc_current_revision";

/// Starts voters with peer TLS. Also returns the directory that holds their certificates.
pub async fn start_voters(binary: &Path, count: usize, flags: &[&str]) -> (Vec<Server>, TempDir) {
    let (directory, authority) = authority();
    let flags = [&[STEADY, "--strict-reconfig-check=false"], flags].concat();
    let mut launches: Vec<_> = (0..count).map(|_| Launch::new(binary, &flags)).collect();
    launches.iter_mut().for_each(|launch| launch.more_flags.extend(certificates(&authority)));
    Launch::form_cluster(&mut launches, "https");
    let mut voters: Vec<_> = launches.into_iter().map(Server::spawn).collect();
    for voter in &mut voters {
        voter.wait_until_it_serves().await;
    }
    (voters, directory)
}

/// Adds the learner `dr` through a voter, and returns its settings as a standby.
pub async fn add_standby(voter: &Server, flags: &[&str]) -> Launch {
    add_learner(voter, &[flags, &["--standby"]].concat()).await
}

/// Adds the learner `dr` through a voter, and returns its settings, with that voter's peer certificates.
pub async fn add_learner(voter: &Server, flags: &[&str]) -> Launch {
    let mut launch = Launch::new(decklog_program(), flags);
    let tls: Vec<_> = voter.launch.args().into_iter().filter(|flag| flag.starts_with("--peer-")).collect();
    let url = format!("{}://127.0.0.1:{}", if tls.is_empty() { "http" } else { "https" }, launch.peer_port);
    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: true };
    let mut client = ClusterClient::new(voter.channel.clone());
    retry_while_unhealthy(async || client.member_add(request.clone()).await).await;
    let voters = voter.launch.flag("--initial-cluster").expect("each member has this flag");
    launch.more_flags.extend(tls);
    launch.more_flags.extend([
        "--name=dr".to_owned(),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster={voters},dr={url}"),
        "--initial-cluster-state=existing".to_owned(),
    ]);
    launch
}

/// Writes about `count` values of `bytes` bytes each, spread over at most 100 keys.
pub async fn write_many(voter: &Server, count: usize, bytes: usize) {
    let writers = (0..count.min(100)).map(async |writer| {
        let (key, value) = (format!("key{writer}").into(), vec![7; bytes].into());
        let (request, mut kv) =
            (pb::PutRequest { key, value, ..Default::default() }, KvClient::new(voter.channel.clone()));
        for _ in 0..count.div_ceil(100) {
            kv.put(request.clone()).await.expect("the voters take every write");
        }
    });
    futures_util::future::join_all(writers).await;
}

/// Makes the standby's data differ from the only voter's, and returns both, in the order of the arguments. The voter is
/// reverted to a copy of its data while the standby is frozen, and reuses the term and index of an abandoned write.
/// Raft notices nothing, because the standby has truncated that entry, and retains only the empty one of an election.
pub async fn revert_unnoticed(voter: Server, standby: Server) -> (Server, Server) {
    let launch = voter.stop().await;
    let copy = launch.folder.path().join("copy");
    copy_tree(&launch.data_dir(), &copy);
    let voter = Server::launch(launch).await;
    let revision = put(&voter, "abandoned", "value").await as f64;
    let voter = Server::launch(voter.stop().await).await;
    let mut launch = standby.stop().await;
    launch.more_flags.push("--snapshot-catchup-entries=1".to_owned());
    // The first run applies the election's entry, and the restart truncates the log before it.
    let standby = Server::launch(Server::launch(launch).await.stop().await).await;
    standby.signal("STOP");
    let launch = voter.kill();
    fs::remove_dir_all(launch.data_dir()).expect("the data is removed");
    fs::rename(&copy, launch.data_dir()).expect("the copy is moved");
    let mut voter = Server::launch(launch).await;
    for key in ["new", "newer"] {
        put(&voter, key, "value").await;
        voter = Server::launch(voter.stop().await).await;
    }
    standby.signal("CONT");
    until("the standby follows again", async || standby.metric(REVISION) > revision).await;
    (voter, standby)
}

/// Returns the checksum of each file below `path`.
pub fn file_checksums(path: &Path) -> BTreeMap<PathBuf, u32> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| file_checksums(&entry.path())).collect(),
        Err(_is_file) => [(path.to_owned(), crc32c::crc32c(&file_content(path)))].into(),
    }
}

/// Starts a standby of a mixed cluster, which must exit with the upgrade step.
pub async fn check_is_refused(launch: Launch) -> Launch {
    let (status, launch) = Server::spawn(launch).ended().await;
    let log = launch.log();
    let last = log.lines().last().unwrap_or_default();
    let parts = ["a standby cannot run in a cluster", "etcdctl member remove", "decklog backup follow"];
    assert!(status.code() == Some(1) && parts.iter().all(|part| last.contains(part)), "{status}: {log}");
    launch
}

pub fn probe(server: &Server, path: &str) -> u16 {
    http_client::get(server.launch.client_port, path).status
}

async fn listed_standby(voter: &Server) -> pb::Member {
    let (mut client, request) =
        (ClusterClient::new(voter.channel.clone()), pb::MemberListRequest { linearizable: true });
    let members = retry_until_ok(async || client.member_list(request).await).await.into_inner().members;
    members.into_iter().find(|member| member.name == "dr").expect("the standby has published its name")
}

async fn promote(voter: &Server) -> Result<(), tonic::Status> {
    let request = pb::MemberPromoteRequest { id: listed_standby(voter).await.id };
    ClusterClient::new(voter.channel.clone()).member_promote(request).await.map(drop)
}

#[test]
fn contradictory_flags_change_no_file() {
    for flag in ["--promote-when-ready", "--force-new-cluster", "--continue-alone=one:0123abcd"] {
        let launch = Launch::new(decklog_program(), &["--standby", "--initial-cluster-state=auto", flag]);
        let output = CapturedProcess::run(Command::new(decklog_program()).args(launch.args()), "", LIMIT)
            .expect("it ends");
        let (error, name) = (output.stderr_text(), flag.split('=').next().unwrap_or_default());
        assert!(error.contains(name) && error.contains("conflicts with --standby"), "{error}");
        assert!(output.code != Some(0) && error.lines().count() == 1, "{output:?}");
        assert!(!launch.data_dir().exists());
    }
}

#[tokio::test]
async fn a_standby_is_ready_without_client_urls_and_shows_its_lag() {
    let (voters, _certificates) = start_voters(decklog_program(), 1, &[]).await;
    let standby = Server::launch(add_standby(&voters[0], &[]).await).await;
    let member = listed_standby(&voters[0]).await;
    assert!(member.is_learner && member.client_ur_ls.is_empty(), "{member:?}");
    assert_eq!([probe(&standby, "/readyz"), probe(&standby, "/readyz/non_learner")], [200, 503]);
    assert_eq!(standby.metric("decklog_standby"), 1.0);
    voters[0].signal("STOP");
    until("the lag grows without a leader", async || standby.metric(LAG) > 2.0).await;
    until("it reports the lost leader", async || standby.metric("etcd_server_has_leader") == 0.0).await;
    let mut standby = Server::spawn(standby.kill());
    assert!(standby.wait_for_log("this standby has no leader").await);
    until("the lag grows during a start", async || standby.metric(LAG) > 2.0).await;
    assert_eq!(standby.metric("decklog_standby"), 1.0);
    voters[0].signal("CONT");
    standby.wait_until_it_serves().await;
    until("the lag falls", async || standby.metric(LAG) < 1.0).await;
}

#[tokio::test]
async fn only_a_restart_without_the_flag_allows_a_promotion() {
    let voter = Server::start(decklog_program(), &[]).await;
    let standby = Server::launch(add_standby(&voter, &[]).await).await;
    let refusal = promote(&voter).await.expect_err("it is a standby");
    assert!(refusal.message().contains("restart it without --standby"), "{refusal}");
    let members = http_client::get(voter.launch.peer_port, "/members").body;
    let members: Vec<Value> = serde_json::from_str(&members).expect("the list is JSON");
    assert!(members.iter().any(|it| it["name"] == "dr" && it["clientURLs"] == json!([])), "{members:?}");

    let with_flag = standby.stop().await;
    let mut without_flag = with_flag.clone();
    without_flag.more_flags.retain(|flag| flag != "--standby");
    let learner = Server::launch(without_flag).await;
    until("the learner is promoted", async || promote(&voter).await.is_ok()).await;
    learner.stop().await;
    let mut promoted = Server::launch(with_flag).await;
    assert!(promoted.wait_for_log("ignoring --standby").await, "{}", promoted.launch.log());
    let url = promoted.launch.client_url();
    until("it publishes its client URL", async || {
        listed_standby(&voter).await.client_ur_ls == [url.as_str()]
    })
    .await;
    ctl(&url, "put key value").await;
    assert_eq!([promoted.metric("decklog_standby"), promoted.metric(LAG)], [0.0; 2]);
}

#[tokio::test]
async fn a_dead_standby_blocks_neither_users_nor_a_learner() {
    let voter = Server::start(decklog_program(), &[]).await;
    Server::launch(add_standby(&voter, &[]).await).await.kill();
    // The restart makes the voter forget the standby's release.
    let voter = Server::launch(voter.stop().await).await;
    ctl(&voter.launch.client_url(), "user add reader --no-password").await;
    let add = async || {
        let peer_ur_ls = vec![Launch::new(decklog_program(), &[]).peer_url()];
        ClusterClient::new(voter.channel.clone())
            .member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true })
            .await
    };
    add().await.expect("the standby does not count against --max-learners");
    let refusal = add().await.expect_err("the limit holds for other learners");
    assert_eq!(refusal.message(), "etcdserver: too many learner members in cluster");
}

#[tokio::test]
async fn a_standby_proposes_neither_a_root_user_nor_a_write() {
    let voter = Server::start(decklog_program(), &["--enable-v2"]).await;
    let launch = add_standby(&voter, &["--initial-root-password-file=password", "--enable-v2"]).await;
    fs::write(launch.folder.path().join("password"), "classified").expect("the file is written");
    let mut standby = Server::launch(launch).await;
    assert!(standby.wait_for_log("a standby cannot enable it").await);
    // Unlike gRPC, the v2 API of an ordinary learner forwards writes.
    let create = |server: &Server| {
        http_client::send(server.launch.client_port, "PUT", "/v2/keys/key?value=1&prevExist=false").status
    };
    assert!(create(&standby) >= 400);
    assert_eq!(create(&voter), 201, "the key is new, and needs no login");
}
