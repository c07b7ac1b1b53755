//! Health probes and metrics of a member that does not serve clients yet. While it waits for other members, the answers
//! match those of etcd. Decklog also answers while it opens its data.

use std::fs;
use std::process::Command;

use super::members::{metrics_port, new_members, start_cluster, wait_for_log};
use super::put;
use crate::support::absence::assert_looks_dead;
use crate::support::http_client::{Answer, get, post};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

async fn wait_until_listening(port: u16) {
    until("the member listens", async || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
}

/// The status, body and content type of an answer.
fn answer_parts(answer: &Answer) -> (u16, String, Option<String>) {
    (answer.status, answer.body.clone(), answer.header("content-type").map(str::to_owned))
}

/// A script starts a member, and calls it as soon as its port is open.
#[tokio::test]
async fn a_usual_start_lets_its_first_clients_wait() {
    // With this election timeout, a start counts as usual for 25 seconds.
    let member = Server::begin(Launch::new(decklog_program(), &["--election-timeout=10000"]));
    wait_until_listening(member.launch.client_port).await;
    assert_eq!(post(member.launch.client_port, "/v3/kv/put", r#"{"key":"YQ=="}"#).status, 200);
}

/// Prevents this bug: without `auto`, probes of the client URLs got no answer until there was a quorum.
#[tokio::test]
async fn a_member_without_a_quorum_looks_dead_and_says_why() {
    let [mut first, ..] = new_members(decklog_program(), ["a", "b", "c"]);
    let secure = format!("https://127.0.0.1:{}", free_port());
    let urls = format!("--listen-client-urls={},{secure}", first.client_url());
    first.more_flags.extend([urls, "--auto-tls".to_owned()]);
    let member = Server::begin(first);
    wait_until_listening(member.launch.client_port).await;
    let ready = assert_looks_dead(member.launch.client_port);
    assert!(ready.starts_with("[-]membership failed: "), "{ready}");
    // curl offers HTTP/2, too.
    let curl = Command::new("curl").args(["-sSk", "--noproxy", "*", &format!("{secure}/livez")]).output();
    assert_eq!(curl.expect("curl is installed").stdout, b"ok\n");
    let Some(etcdctl) = peer_or_skip("a gRPC client with TLS at a waiting member", "etcdctl") else { return };
    let flags = [
        "--insecure-skip-tls-verify",
        "--insecure-transport=false",
        "--command-timeout=2s",
        "--endpoints",
        &secure,
    ];
    let output = Command::new(etcdctl).args(flags).args(["get", "key"]).output().expect("etcdctl runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("connection error") && !said.contains("handshake"), "{said}");
}

/// Prevents this bug: probes got no answer before the cluster was complete, so the startup probe ended the member.
#[tokio::test]
async fn first_of_three_members_answers_probes() {
    let test = "first_of_three_members_answers_probes";
    let mut answers = Vec::new();
    let programs = [Some(decklog_program().to_owned()), peer_or_skip(test, "etcd")];
    for program in programs.into_iter().flatten() {
        let [first, ..] = new_members(&program, ["a", "b", "c"]);
        let member = Server::begin(first);
        let port = metrics_port(&member.launch);
        wait_until_listening(port).await;
        until("the member has opened its data", async || get(port, "/health").body.contains("LEADER")).await;
        let paths = ["/livez", "/livez?verbose", "/health", "/health?serializable=true", "/readyz"];
        answers.push(paths.map(|path| answer_parts(&get(port, path))));
        let metrics = get(port, "/metrics").body;
        assert!(metrics.contains("\netcd_server_has_leader 0\n"), "{metrics}");
    }
    let ours = &answers[0];
    assert_eq!((ours[0].0, ours[2].0), (200, 503), "{ours:?}");
    let lines = |answer: &(u16, String, Option<String>)| {
        let mut lines: Vec<_> = answer.1.lines().map(str::to_owned).collect();
        lines.sort();
        (answer.0, lines, answer.2.clone())
    };
    for theirs in &answers[1..] {
        assert_eq!(ours.each_ref().map(lines), theirs.each_ref().map(lines));
    }
}

/// A member without its store waits for a snapshot. It counts as alive, because a restart would not help.
#[tokio::test]
async fn member_without_store_is_alive_but_not_ready() {
    let [one, two, three] = start_cluster(["a", "b", "c"]).await;
    put(&one, "key").await;
    let launch = one.stop().await;
    let others = [two.stop().await, three.stop().await];
    fs::remove_dir_all(launch.data_dir().join("member/store")).expect("the store exists");
    fs::create_dir(launch.data_dir().join("member/store")).expect("the folder is created");
    fs::write(launch.data_dir().join("member/store/CURRENT"), "nothing").expect("the file is written");
    let mut one = Server::begin(launch);
    wait_for_log(&one.launch, "keeping the corrupt store").await;
    let port = metrics_port(&one.launch);
    assert_eq!(answer_parts(&get(port, "/livez")).0, 200);
    assert_eq!(get(port, "/readyz").status, 503);
    let health = get(port, "/health");
    assert_eq!(
        (health.status, health.body.as_str()),
        (503, "{\"health\":\"false\",\"reason\":\"this member is still opening its data\"}\n")
    );
    assert!(get(port, "/metrics").body.contains("\nprocess_resident_memory_bytes "));
    let others = others.map(Server::begin);
    one.wait_until_it_serves().await;
    until("the member is ready", async || get(port, "/readyz").status == 200).await;
    drop(others);
}
