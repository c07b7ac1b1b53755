//! Health probes and metrics of a member that does not serve clients yet. While it waits for other members, the answers
//! match those of etcd. Decklog also answers while it opens its data.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::time::Duration;

use super::members::{metrics_port, new_members, start_cluster, wait_for_log};
use super::put;
use crate::support::http_client::{Answer, connect, get};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

/// A port counts as silent after this time without an answer.
const SILENCE: Duration = Duration::from_millis(500);

async fn wait_until_listening(port: u16) {
    until("the member listens", async || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
}

/// The status, body and content type of an answer.
fn answer_parts(answer: &Answer) -> (u16, String, Option<String>) {
    (answer.status, answer.body.clone(), answer.header("content-type").map(str::to_owned))
}

fn assert_silent(port: u16) {
    let mut stream = connect(port);
    stream.write_all(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n").expect("the system buffers the request");
    stream.set_read_timeout(Some(SILENCE)).expect("a limit above zero");
    let read = stream.read(&mut [0; 1]).expect_err("the port is silent");
    assert!(matches!(read.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{read}");
}

/// Known bug: probes got no answer before the cluster was complete, so the startup probe ended the member.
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
        assert_silent(member.launch.client_port);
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
    wait_for_log(&one.launch, "keeping the damaged store").await;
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
