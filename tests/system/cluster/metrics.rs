//! Tests a cluster's metrics, and plain HTTP requests to the peer port. Every expectation also holds for etcd.

use std::collections::BTreeSet;
use std::path::Path;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::members::{Cluster, Options, channel};
use crate::support::peers::peer_or_skip;
use crate::support::scrape::Scrape;
use crate::support::server::decklog_program;
use crate::support::until::{until, wait_for};

const FLAGS: [&str; 1] = ["--strict-reconfig-check=false"];
/// This metric is checked only for Decklog. etcd measures round trips every 30 s, and the test finishes sooner.
const ROUND_TRIPS: &str = "etcd_network_peer_round_trip_time_seconds";

/// Three voters, and a learner that received a snapshot.
struct MeasuredCluster {
    name: &'static str,
    cluster: Cluster,
    leader: usize,
    learner: usize,
}

/// A metric with its labels, and the check of its value.
type Expected = (&'static str, Vec<(&'static str, String)>, fn(f64) -> bool);

fn is_0(value: f64) -> bool {
    value == 0.0
}

fn is_1(value: f64) -> bool {
    value == 1.0
}

fn is_positive(value: f64) -> bool {
    value >= 1.0
}

impl MeasuredCluster {
    async fn start(name: &'static str, binary: &Path, flags: &[&str]) -> Self {
        let options = Options { binary: binary.to_owned(), ..Options::with_flags(&[&FLAGS, flags].concat()) };
        let mut cluster = Cluster::start_with(3, options.steady()).await;
        for _ in 0..30 {
            cluster.put_at(0, "key", "value").await;
        }
        let (learner, url) = cluster.prepare_member().await;
        let leader = cluster.leader_known_to(0).await;
        let mut members = ClusterClient::new(channel(&cluster.urls()[leader]));
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
        let added = members.member_add(request).await.expect("the learner is added").into_inner();
        let id = added.member.expect("the answer has the new member").id;
        let early = members.member_promote(pb::MemberPromoteRequest { id }).await;
        early.expect_err("a member without a log is not promoted");
        cluster.launch(learner).await;
        Self { name, cluster, leader, learner }
    }

    fn id(&self, member: usize) -> String {
        format!("{:x}", self.cluster.id(member))
    }

    /// Returns the metrics that `member` must report about each of its peers.
    fn peer_metrics(&self, member: usize) -> Vec<Expected> {
        let mut all: Vec<Expected> = Vec::new();
        for other in (0..4).filter(|other| *other != member) {
            let pair = || vec![("Local", self.id(member)), ("Remote", self.id(other))];
            // etcd can count a member twice, if its streams were replaced before the old ones ended.
            let active = if self.name == "etcd" { is_positive } else { is_1 };
            all.push(("etcd_network_active_peers", pair(), active));
            let voter = self.leader;
            if member == voter || other == voter {
                all.push(("etcd_network_peer_sent_bytes_total", vec![("To", self.id(other))], is_positive));
                all.push((
                    "etcd_network_peer_received_bytes_total",
                    vec![("From", self.id(other))],
                    is_positive,
                ));
            }
            if self.name == "decklog" {
                all.push((ROUND_TRIPS, vec![("To", self.id(other))], is_positive));
                // etcd 3.5 does not set `etcd_network_known_peers` for the initial members.
                all.push(("etcd_network_known_peers", pair(), is_1));
            }
        }
        all
    }

    fn local_metrics(&self, member: usize) -> Vec<Expected> {
        let is_leader = if member == self.leader { is_1 } else { is_0 };
        let is_learner: fn(f64) -> bool = match member == self.learner {
            // etcd 3.5 still reports 0 if a snapshot made the member a learner.
            true if self.name == "etcd" => |value| value >= 0.0,
            true => is_1,
            false => is_0,
        };
        vec![
            ("etcd_server_id", vec![("server_id", self.id(member))], is_1),
            ("etcd_server_has_leader", vec![], is_1),
            ("etcd_server_is_leader", vec![], is_leader),
            ("etcd_server_is_learner", vec![], is_learner),
            ("etcd_server_leader_changes_seen_total", vec![], is_positive),
            ("etcd_server_proposals_committed_total", vec![], is_positive),
            ("etcd_server_proposals_applied_total", vec![], is_positive),
            ("etcd_server_proposals_failed_total", vec![], |value| value >= 0.0),
            ("etcd_server_proposals_pending", vec![], is_0),
            ("etcd_server_heartbeat_send_failures_total", vec![], |value| value >= 0.0),
            ("etcd_server_snapshot_apply_in_progress_total", vec![], is_0),
        ]
    }

    /// Returns the snapshot and promotion metrics that `member` must report. The learner received a snapshot, because
    /// the raft log alone could not bring it up to date.
    fn snapshot_metrics(&self, member: usize) -> Vec<Expected> {
        let to = || vec![("To", self.id(self.learner))];
        let from = || vec![("From", self.id(self.leader))];
        if member == self.leader {
            vec![
                ("etcd_network_snapshot_send_success", to(), is_positive),
                ("etcd_network_snapshot_send_inflights_total", to(), is_0),
                ("etcd_network_snapshot_send_total_duration_seconds", to(), is_positive),
                (
                    "etcd_server_learner_promote_failures",
                    vec![("Reason", NOT_IN_SYNC.to_owned())],
                    is_positive,
                ),
            ]
        } else if member == self.learner {
            vec![
                ("etcd_network_snapshot_receive_success", from(), is_positive),
                ("etcd_network_snapshot_receive_inflights_total", from(), is_0),
                ("etcd_network_snapshot_receive_total_duration_seconds", from(), is_positive),
            ]
        } else {
            vec![]
        }
    }

    /// Waits until a member shows all these metrics.
    async fn wait_for_metrics(&self, member: usize, expected: &[Expected]) {
        let mut missing = Vec::new();
        let shown = wait_for(async || {
            // On a busy machine another member may have taken over the leadership.
            self.cluster.transfer_leadership_to(self.leader).await;
            let scrape = self.scrape(member).await;
            missing.clear();
            for (name, labels, is_right) in expected {
                let labels: Vec<_> = labels.iter().map(|(key, value)| (*key, value.as_str())).collect();
                let value = scrape.find(name, &labels);
                if !value.is_some_and(is_right) {
                    missing.push(format!("{name} {labels:?}: {value:?}"));
                }
            }
            missing.is_empty().then_some(())
        });
        let is_shown = shown.await.is_some();
        assert!(
            is_shown,
            "{}: member {member} lacks metrics while {:?} leads: {missing:#?}",
            self.name, self.leader
        );
    }

    async fn scrape(&self, member: usize) -> Scrape {
        let url = &self.cluster.urls()[member];
        let (head, body) = send_request(url.trim_start_matches("http://"), "GET", "/metrics").await;
        assert!(head.contains("200 OK"), "the metrics are not served: {head}");
        Scrape::parse(&body)
    }

    async fn check(&mut self) {
        for member in 0..4 {
            self.wait_for_metrics(member, &self.local_metrics(member)).await;
            self.wait_for_metrics(member, &self.peer_metrics(member)).await;
            self.wait_for_metrics(member, &self.snapshot_metrics(member)).await;
        }
        self.check_promotion().await;
        self.check_leadership_transfer().await;
        self.check_removal().await;
        self.check_loss().await;
    }

    async fn check_promotion(&self) {
        let mut members = ClusterClient::new(channel(&self.cluster.urls()[self.leader]));
        let id = self.cluster.id(self.learner);
        let request = pb::MemberPromoteRequest { id };
        until("the learner is promoted", async || members.member_promote(request).await.is_ok()).await;
        self.wait_for_metrics(self.leader, &[("etcd_server_learner_promote_successes", vec![], is_1)]).await;
        self.wait_for_metrics(self.learner, &[("etcd_server_is_learner", vec![], is_0)]).await;
    }

    async fn check_leadership_transfer(&mut self) {
        let next = (self.leader + 1) % 3;
        let seen = self.scrape(next).await.value(LEADER_CHANGES, &[]);
        self.cluster.transfer_leadership_to(next).await;
        self.leader = next;
        self.wait_for_metrics(next, &[("etcd_server_is_leader", vec![], is_1)]).await;
        assert!(
            self.scrape(next).await.value(LEADER_CHANGES, &[]) > seen,
            "{} does not count the new leader",
            self.name
        );
    }

    /// Checks that a removed member no longer counts as an active peer. Regression test: its connection counted as
    /// active forever. Some of etcd's alerts treat the value 0 as a lost member, so Decklog removes the series.
    async fn check_removal(&self) {
        let mut members = ClusterClient::new(channel(&self.cluster.urls()[self.leader]));
        let request = pb::MemberRemoveRequest { id: self.cluster.id(self.learner) };
        members.member_remove(request).await.expect("the learner is removed");
        for member in 0..3 {
            let (name, labels, is_inactive) = self.inactive(member, self.learner);
            let labels: Vec<_> = labels.iter().map(|(key, value)| (*key, value.as_str())).collect();
            until("the link to the removed member is gone", async || {
                match self.scrape(member).await.find(name, &labels) {
                    Some(value) => self.name == "etcd" && is_inactive(value),
                    None => true,
                }
            })
            .await;
        }
    }

    fn inactive(&self, member: usize, other: usize) -> Expected {
        // etcd can count a member twice, if its streams were replaced before the old ones were closed.
        let inactive = if self.name == "etcd" { |value| value <= 1.0 } else { is_0 };
        let pair = vec![("Local", self.id(member)), ("Remote", self.id(other))];
        ("etcd_network_active_peers", pair, inactive)
    }

    async fn check_loss(&mut self) {
        let lost = (self.leader + 1) % 3;
        self.cluster.kill(lost);
        let pair = || vec![("Local", self.id(self.leader)), ("Remote", self.id(lost))];
        let expected: [Expected; 3] = [
            self.inactive(self.leader, lost),
            ("etcd_network_disconnected_peers_total", pair(), is_positive),
            ("etcd_network_peer_sent_failures_total", vec![("To", self.id(lost))], is_positive),
        ];
        self.wait_for_metrics(self.leader, &expected).await;
    }
}

const LEADER_CHANGES: &str = "etcd_server_leader_changes_seen_total";
const NOT_IN_SYNC: &str = "etcdserver: can only promote a learner member which is in sync with leader";

/// Returns whether an HTTP response contains the whole body, according to its `Content-Length` header.
fn is_complete(response: &[u8]) -> bool {
    let response = String::from_utf8_lossy(response).to_ascii_lowercase();
    let Some((head, body)) = response.split_once("\r\n\r\n") else { return false };
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    length.is_some_and(|length: usize| body.len() >= length)
}

/// Sends an HTTP request. Returns the head and the body of the response.
async fn send_request(address: &str, method: &str, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).await.expect("the server listens");
    let request = format!("{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("the request is sent");
    let mut response = Vec::new();
    // etcd's peer port closes the connection only some seconds after the response, so do not wait for that.
    while !is_complete(&response) && stream.read_buf(&mut response).await.expect("the server answers") > 0 {}
    let response = String::from_utf8(response).expect("the answer is UTF-8");
    let (head, body) = response.split_once("\r\n\r\n").expect("the answer has a head and a body");
    (head.to_ascii_lowercase().replacen("http/1.0 200 ok", "HTTP/1.0 200 OK", 1), body.to_owned())
}

/// Compares the metrics of every role after a snapshot, a promotion, a leadership transfer, and the loss of a member.
#[tokio::test]
async fn cluster_metrics_match_etcd() {
    let Some(etcd) = peer_or_skip("cluster_metrics_match_etcd", "etcd") else { return };
    let short_logs =
        ["--snapshot-count=10", "--experimental-snapshot-catchup-entries=5", "--unsafe-no-fsync"];
    let (mut etcd, mut decklog) = tokio::join!(
        MeasuredCluster::start("etcd", &etcd, &short_logs),
        MeasuredCluster::start("decklog", decklog_program(), &[])
    );
    check_peer_ports(&etcd, &decklog).await;
    tokio::join!(etcd.check(), decklog.check());
}

async fn check_peer_ports(etcd: &MeasuredCluster, decklog: &MeasuredCluster) {
    for (method, path) in
        [("GET", "/members"), ("POST", "/members"), ("GET", "/version"), ("GET", "/health"), ("GET", "/none")]
    {
        for member in [etcd.leader, etcd.learner] {
            let expected = peer_port_response(etcd, member, method, path).await;
            let member = if member == etcd.learner { decklog.learner } else { decklog.leader };
            assert_eq!(peer_port_response(decklog, member, method, path).await, expected, "{method} {path}");
        }
    }
}

/// Sends an HTTP request to a member's peer port. Returns the response as sorted lines without IDs, ports and versions.
async fn peer_port_response(
    measured: &MeasuredCluster,
    member: usize,
    method: &str,
    path: &str,
) -> Vec<String> {
    let address = format!("127.0.0.1:{}", measured.cluster.peer_port(member));
    let (head, body) = send_request(&address, method, path).await;
    let mut lines = vec![head.lines().next().unwrap_or_default().to_owned()];
    let kept = |line: &&str| line.starts_with("content-type") || line.starts_with("allow");
    lines.extend(head.lines().filter(kept).map(str::to_owned).collect::<BTreeSet<_>>());
    let status = measured.cluster.status(member).await;
    let cluster =
        format!("x-etcd-cluster-id: {:x}", status.header.expect("the response has a header").cluster_id);
    lines.push(format!("has the cluster id: {}", head.lines().any(|line| line == cluster)));
    match serde_json::from_str(&body) {
        Ok(Value::Array(members)) => lines.extend(members.iter().map(|member| without_ids(measured, member))),
        Ok(versions) => lines
            .extend(["etcdserver", "etcdcluster"].map(|key| format!("{key} {}", versions[key].is_string()))),
        Err(_none) => lines.push(body),
    }
    lines.sort();
    lines
}

/// A member without its id and its URLs, but with the names of its fields.
fn without_ids(measured: &MeasuredCluster, member: &Value) -> String {
    let number = (0..4).find(|number| member["id"].as_u64() == Some(measured.cluster.id(*number)));
    let fields: Vec<&String> = member.as_object().map(|fields| fields.keys().collect()).unwrap_or_default();
    let is_learner = &member["isLearner"];
    // The number of the member is left out, because any voter may lead.
    format!(
        "{:?} {}, known {}, learner {is_learner}, {fields:?}",
        member["name"],
        member["peerURLs"].is_array(),
        number.is_some()
    )
}
