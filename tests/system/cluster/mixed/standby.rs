//! Tests that a standby of an etcd cluster does not harm the voters, and reports the requirements that the cluster does
//! not meet.

use std::fs;
use std::path::Path;

use super::{etcd_3_5_or_skip, etcd_with_version};
use crate::cluster::doctor::{ctl, finds};
use crate::cluster::elections::STEADY;
use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::{add_despite_elections, list_members};
use crate::cluster::network::Link;
use crate::cluster::standby::{LAG, add_standby, write_many};
use crate::support::libraries::library_or_skip;
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::small_disk::SmallDisk;
use crate::support::until::{until, wait_for};
use crate::support::{bad_disk, http_client};

const FAST: &str = "--strict-reconfig-check=false";
const TRUNCATE_LOG_OFTEN: &str = "--snapshot-count=100";
/// etcd retains 5,000 entries for a lagging member.
const WRITES_FOR_A_SNAPSHOT: usize = 5500;

/// Waits until `/readyz` at this port has this status and text.
async fn until_readyz(port: u16, status: u16, text: &str) {
    let mut last = String::new();
    let found = wait_for(async || {
        std::net::TcpStream::connect(("127.0.0.1", port)).ok()?;
        let response = http_client::get(port, "/readyz");
        last = response.body;
        (response.status == status && last.contains(text)).then_some(())
    });
    assert!(found.await.is_some(), "/readyz lacks {text:?}: {last}");
}

async fn standby_with_backup(voter: &Server) -> Launch {
    let mut launch = add_standby(voter, &[]).await;
    launch.more_flags.push(format!("--backup-to={}", launch.folder.path().join("backup").display()));
    launch
}

/// The ID of the member with this peer URL, in hexadecimal.
fn id_at(voter: &Server, url: &str) -> String {
    let members = http_client::get(voter.launch.peer_port, "/members").body;
    let members: Vec<serde_json::Value> = serde_json::from_str(&members).expect("the list is JSON");
    let member = members.iter().find(|member| member["peerURLs"][0] == url).expect("the member is listed");
    format!("{:x}", member["id"].as_u64().expect("an ID"))
}

/// Adds a second voter to a single one, and returns its settings.
async fn add_voter(etcd: &Path, voter: &Server, standby: &Launch) -> Launch {
    let mut launch = Launch::new(etcd, &[FAST, "--name=two", "--initial-cluster-state=existing"]);
    let urls = [&voter.launch, &launch, standby].map(Launch::peer_url);
    ctl(&voter.launch.client_url(), &format!("member add two --peer-urls={}", urls[1])).await;
    launch.more_flags.push(format!("--initial-cluster=one={},two={},dr={}", urls[0], urls[1], urls[2]));
    launch
}

/// A cluster that is restored or recreated with its original flags has its original cluster and member IDs again.
#[tokio::test]
async fn a_leftover_standby_does_not_stop_a_member_that_it_knows_as_removed() {
    let Some(etcd) = peer_or_skip("a leftover standby", "etcd") else { return };
    let mut launches = [(); 2].map(|()| Launch::new(&etcd, &[FAST, STEADY]));
    Launch::form_cluster(&mut launches, "http");
    let mut voters = launches.map(Server::spawn);
    for voter in &mut voters {
        voter.wait_until_it_serves().await;
    }
    // The leader must stay, because etcd never responds to a membership change that is lost in an election.
    voters.sort_by_cached_key(|voter| voter.metric("etcd_server_is_leader") == 0.0);
    let removed = id_at(&voters[0], &voters[1].launch.peer_url());
    ctl(&voters[0].launch.client_url(), &format!("member remove {removed}")).await;
    let mut launch = add_standby(&voters[0], &[]).await;
    let name = voters[0].launch.flag("--name").expect("it has a name");
    let list = format!("--initial-cluster={name}={},dr={}", voters[0].launch.peer_url(), launch.peer_url());
    launch.more_flags.push(list);
    let standby = Server::launch(launch).await;
    let standby_id = id_at(&voters[0], &standby.launch.peer_url());
    let listed = http_client::get(voters[0].launch.peer_port, "/members");
    let cluster = listed.header("x-etcd-cluster-id").expect("the cluster ID");
    drop(voters);

    // etcd exits after 410 for a stream, and after 403 for a message or a snapshot.
    let streams = ["message", "msgapp"].map(|kind| format!("GET /raft/stream/{kind}/{removed}"));
    for line in streams.iter().map(String::as_str).chain(["POST /raft", "POST /raft/snapshot"]) {
        let request = format!(
            "{line} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nX-Etcd-Cluster-ID: {cluster}\r\n\
             X-Server-From: {removed}\r\nX-Raft-To: {standby_id}\r\nContent-Length: 0\r\n\r\n"
        );
        let response = http_client::raw(standby.launch.peer_port, request.as_bytes()).expect("it responds");
        assert_eq!((response.status, response.body.trim()), (404, "error sender not found"), "{line}");
    }
}

/// A joining etcd member queries its peers in the order of their URLs.
#[tokio::test]
async fn a_voter_joins_although_a_full_standby_is_queried_first() {
    let Some(etcd) = peer_or_skip("a full standby", "etcd") else { return };
    for binary in [&*etcd, decklog_program()] {
        let mut launch = Launch::new(&etcd, &[FAST]);
        let url = format!("http://localhost:{}", launch.peer_port);
        launch
            .more_flags
            .extend([format!("--initial-advertise-peer-urls={url}"), format!("--initial-cluster=one={url}")]);
        let voter = Server::launch(launch).await;
        let mut launch = add_standby(&voter, &[]).await;
        let dir = launch.folder.clone();
        let Some(disk) = SmallDisk::mount("a full standby", &dir.path().join("small"), 256) else {
            return;
        };
        launch.more_flags.push(format!("--data-dir={}", disk.path.join("data").display()));
        let standby = Server::launch(launch).await;
        let status = || http_client::get(standby.launch.peer_port, "/members").status;
        until("a healthy standby lists the members", async || status() == 200).await;
        disk.fill();
        until("the standby is full", async || {
            write_many(&voter, 4, 1 << 20).await;
            standby.metric("decklog_disk_full") == 1.0
        })
        .await;
        // These writes use up the remaining space in the standby's WAL.
        until("the standby falls behind", async || {
            write_many(&voter, 1, 1 << 20).await;
            standby.metric(LAG) > 2.0
        })
        .await;

        let mut second = add_voter(binary, &voter, &standby.launch).await;
        let list = second.more_flags.pop().expect("the list is last");
        second.more_flags.push(list.replace(&voter.launch.peer_url(), &url));
        Server::launch(second).await;
        assert_eq!(status(), 503);
    }
}

#[tokio::test]
async fn a_slow_snapshot_from_etcd_is_reported_and_completes() {
    let Some(etcd) = peer_or_skip("a slow snapshot", "etcd") else { return };
    let options = Options { binary: etcd, ..Options::with_flags(&[FAST, STEADY, TRUNCATE_LOG_OFTEN]) };
    let mut cluster = Cluster::start_with(1, options).await;
    for _ in 0..WRITES_FOR_A_SNAPSHOT / 100 {
        futures_util::future::join_all((0..100).map(|_| cluster.put_at(0, "key", vec![7; 1000]))).await;
    }
    let (standby, url) = cluster.prepare_member().await;
    decklog_program().clone_into(&mut cluster.launch_of_stopped(standby).program);
    cluster.add_flags(standby, &["--standby"]);
    add_despite_elections(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.network.set(0, standby, Link { bytes_per_second: 50_000, ..Link::default() });
    let process = cluster.spawn(standby);
    cluster.wait_for_log(standby, "receiving a snapshot").await;
    cluster.wait_for_log(standby, "remove this member first, and only then defragment etcd").await;
    cluster.network.heal();
    until("the standby has joined", async || {
        list_members(&cluster, 0).await.iter().all(|it| !it.name.is_empty())
    })
    .await;
    drop(process);
}

#[tokio::test]
async fn authentication_is_reported_while_running_and_at_startup() {
    const CAUSE: &str = "etcd has authentication enabled";
    let Some(etcd) = peer_or_skip("a standby with authentication", "etcd") else { return };
    let voter = Server::start(&etcd, &[FAST, "--bcrypt-cost=4"]).await;
    let probes = free_port();
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{probes}");
    let standby = Server::launch(add_standby(&voter, &[&flag]).await).await;
    let (url, port) = (voter.launch.client_url(), standby.launch.client_port);
    for args in ["user add root:secret", "auth enable"] {
        ctl(&url, args).await;
    }
    let doctor = format!("{url},{} --user=root:secret", standby.launch.client_url());
    until_readyz(port, 503, CAUSE).await;
    finds(&doctor, &["problem standby", "skipped"]).await.says(CAUSE);

    let _standby = Server::spawn(standby.kill());
    until_readyz(port, 503, CAUSE).await;
    until_readyz(probes, 503, CAUSE).await;
    finds(&doctor, &["problem unreachable", "skipped"]).await.says(CAUSE);
    ctl(&url, "auth disable --user=root:secret").await;
    until_readyz(probes, 200, "ok").await;
}

#[tokio::test]
async fn an_unsupported_version_is_reported() {
    let Some(etcd) = etcd_3_5_or_skip("a standby of an old etcd") else { return };
    let dir = tempfile::tempdir().expect("a temporary folder");
    let voter = Server::start(&etcd_with_version(&etcd, "3.5.15", dir.path()), &[FAST]).await;
    let standby = Server::spawn(add_standby(&voter, &[]).await);
    let cause = "runs etcd 3.5.15, but only etcd 3.5.16 to 3.7 is tested";
    until_readyz(standby.launch.client_port, 503, cause).await;
    let doctor = format!("{},{}", voter.launch.client_url(), standby.launch.client_url());
    finds(&doctor, &["problem unreachable", "warning lag", "skipped"]).await.says(cause);
    let _voter = Server::launch(Launch { program: etcd, ..voter.stop().await }).await;
    until_readyz(standby.launch.client_port, 200, "ok").await;
}

#[tokio::test]
async fn v2_data_in_the_log_or_a_snapshot_is_reported_until_acknowledged() {
    const CAUSE: &str = "clients have written to etcd's v2 API";
    let Some(etcd) = etcd_3_5_or_skip("a standby and v2 data") else { return };
    for writes in [1, WRITES_FOR_A_SNAPSHOT] {
        let voter = Server::start(&etcd, &[FAST, TRUNCATE_LOG_OFTEN, "--enable-v2"]).await;
        assert_eq!(http_client::send(voter.launch.client_port, "PUT", "/v2/keys/key?value=1").status, 201);
        write_many(&voter, writes, 10).await;
        let standby = Server::launch(standby_with_backup(&voter).await).await;
        let port = standby.launch.client_port;
        until_readyz(port, 503, CAUSE).await;
        assert_eq!(standby.launch.log().contains("receiving a snapshot"), writes > 1);

        let standby = Server::launch(standby.stop().await).await;
        until_readyz(port, 503, CAUSE).await;
        let doctor = format!("{},{}", voter.launch.client_url(), standby.launch.client_url());
        finds(&doctor, &["problem standby"]).await.says(CAUSE);
        fs::remove_file(standby.launch.data_dir().join("member/v2-data")).expect("the file exists");
        until_readyz(port, 200, "ok").await;
    }
}

#[tokio::test]
async fn a_standby_is_not_ready_while_it_cannot_write_the_backup() {
    let Some(etcd) = peer_or_skip("an unwritable target", "etcd") else { return };
    let voter = Server::start(&etcd, &[FAST]).await;
    let mut launch = standby_with_backup(&voter).await;
    let dir = launch.folder.clone();
    let Some(library) = library_or_skip("an unwritable target", "bad_disk", dir.path()) else { return };
    launch.variables = bad_disk::variables(&library, dir.path());
    bad_disk::inject(dir.path(), "full", "backup");
    let mut standby = Server::launch(launch).await;
    let port = standby.launch.client_port;
    until_readyz(port, 503, "[-]backup failed: the backup cannot be written").await;
    assert_eq!(
        ["/livez", "/readyz?exclude=backup"].map(|path| http_client::get(port, path).status),
        [200; 2]
    );
    bad_disk::clear(dir.path());
    assert!(standby.wait_for_log("wrote a full backup").await);
    until_readyz(port, 200, "ok").await;
}

#[tokio::test]
async fn a_former_standby_is_not_forced_either() {
    let Some(etcd) = peer_or_skip("forcing a former standby", "etcd") else { return };
    let voter = Server::start(&etcd, &[FAST]).await;
    let mut launch = Server::launch(add_standby(&voter, &[]).await).await.stop().await;
    launch.more_flags.push("--standby=false".to_owned());
    let mut launch = Server::launch(launch).await.stop().await;
    launch.more_flags.push("--force-new-cluster".to_owned());
    let mut forced = Server::spawn(launch);
    assert!(!forced.wait_for_log("ready to serve client requests").await);
    let log = forced.launch.log();
    assert!(log.contains("is refused, because this member is a learner of an etcd cluster"), "{log}");
    ctl(&voter.launch.client_url(), "put key value").await;
}

#[tokio::test]
async fn a_standby_that_lost_its_data_is_told_to_reattach() {
    let Some(etcd) = peer_or_skip("a standby without its data", "etcd") else { return };
    let voter = Server::start(&etcd, &[FAST]).await;
    let launch = Server::launch(add_standby(&voter, &[]).await).await.stop().await;
    fs::remove_dir_all(launch.data_dir()).expect("it has a directory");
    let log = Server::spawn(launch).ended().await.1.log();
    assert!(log.contains("detach and reattach this standby"), "{log}");
}

#[tokio::test]
async fn the_oldest_etcd_does_not_see_a_higher_version() {
    let Some(etcd) = peer_or_skip("a standby of the oldest etcd", "etcd-oldest") else { return };
    let voter = Server::start(&etcd, &[FAST]).await;
    let standby = Server::launch(add_standby(&voter, &[]).await).await;
    let version = |server: &Server| http_client::get(server.launch.peer_port, "/version").body;
    for server in [&voter, &standby] {
        until("it reports the version", async || version(server).contains(r#""etcdserver":"3.5.16""#)).await;
    }
}
