//! Tests of a Decklog learner in an etcd cluster, which must not harm the voters.

use crate::cluster::doctor::ctl;
use crate::cluster::elections::STEADY;
use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::{add_despite_elections, list_members};
use crate::cluster::network::Link;
use crate::cluster::standby::add_learner;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const FAST: &str = "--strict-reconfig-check=false";
const TRUNCATE_LOG_OFTEN: &str = "--snapshot-count=100";
/// etcd retains 5,000 entries for a lagging member.
const WRITES_FOR_A_SNAPSHOT: usize = 5500;

/// The ID of the member with this peer URL, in hexadecimal.
fn id_at(voter: &Server, url: &str) -> String {
    let members = http_client::get(voter.launch.peer_port, "/members").body;
    let members: Vec<serde_json::Value> = serde_json::from_str(&members).expect("the list is JSON");
    let member = members.iter().find(|member| member["peerURLs"][0] == url).expect("the member is listed");
    format!("{:x}", member["id"].as_u64().expect("an ID"))
}

/// A cluster that is restored or recreated with its original flags has its original cluster and member IDs again.
#[tokio::test]
async fn a_leftover_learner_does_not_stop_a_member_that_it_knows_as_removed() {
    let Some(etcd) = peer_or_skip("a leftover learner", "etcd") else { return };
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
    let mut launch = add_learner(&voters[0], &[]).await;
    let name = voters[0].launch.flag("--name").expect("it has a name");
    let list = format!("--initial-cluster={name}={},dr={}", voters[0].launch.peer_url(), launch.peer_url());
    launch.more_flags.push(list);
    let learner = Server::launch(launch).await;
    let learner_id = id_at(&voters[0], &learner.launch.peer_url());
    let listed = http_client::get(voters[0].launch.peer_port, "/members");
    let cluster = listed.header("x-etcd-cluster-id").expect("the cluster ID");
    drop(voters);

    // etcd exits after 410 for a stream, and after 403 for a message or a snapshot.
    let streams = ["message", "msgapp"].map(|kind| format!("GET /raft/stream/{kind}/{removed}"));
    for line in streams.iter().map(String::as_str).chain(["POST /raft", "POST /raft/snapshot"]) {
        let request = format!(
            "{line} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nX-Etcd-Cluster-ID: {cluster}\r\n\
             X-Server-From: {removed}\r\nX-Raft-To: {learner_id}\r\nContent-Length: 0\r\n\r\n"
        );
        let response = http_client::raw(learner.launch.peer_port, request.as_bytes()).expect("it responds");
        assert_eq!((response.status, response.body.trim()), (404, "error sender not found"), "{line}");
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
    let (learner, url) = cluster.prepare_member().await;
    decklog_program().clone_into(&mut cluster.launch_of_stopped(learner).program);
    add_despite_elections(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.network.set(0, learner, Link { bytes_per_second: 50_000, ..Link::default() });
    let process = cluster.spawn(learner);
    cluster.wait_for_log(learner, "receiving a snapshot").await;
    cluster.wait_for_log(learner, "remove this member first, and only then defragment etcd").await;
    cluster.network.heal();
    until("the learner has joined", async || {
        list_members(&cluster, 0).await.iter().all(|it| !it.name.is_empty())
    })
    .await;
    drop(process);
}

#[tokio::test]
async fn a_learner_of_etcd_is_not_forced() {
    let Some(etcd) = peer_or_skip("forcing a learner of etcd", "etcd") else { return };
    let voter = Server::start(&etcd, &[FAST]).await;
    let mut launch = Server::launch(add_learner(&voter, &[]).await).await.stop().await;
    launch.more_flags.push("--force-new-cluster".to_owned());
    let mut forced = Server::spawn(launch);
    assert!(!forced.wait_for_log("ready to serve client requests").await);
    let log = forced.launch.log();
    assert!(log.contains("is refused, because this member is a learner of an etcd cluster"), "{log}");
    ctl(&voter.launch.client_url(), "put key value").await;
}

#[tokio::test]
async fn the_oldest_etcd_does_not_see_a_higher_version() {
    let Some(etcd) = peer_or_skip("a learner of the oldest etcd", "etcd-oldest") else { return };
    let voter = Server::start(&etcd, &[FAST]).await;
    let learner = Server::launch(add_learner(&voter, &[]).await).await;
    let version = |server: &Server| http_client::get(server.launch.peer_port, "/version").body;
    for server in [&voter, &learner] {
        until("it reports the version", async || version(server).contains(r#""etcdserver":"3.5.16""#)).await;
    }
}
