//! Tests the peer route `/members/hashkv` between Decklog and real etcd, in both directions, and its effects in a mixed
//! cluster.

use std::io::Write;
use std::net::Shutdown;

use super::*;
use crate::support::peers::peer_or_skip;

/// Sends a request to `/members/hashkv`. Returns the response as text, without the parts that differ between servers.
fn request_hash(server: &Server, method: &str, headers: &str, body: &str) -> String {
    let head =
        format!("{method} /members/hashkv HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n{headers}");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let mut stream = http_client::connect(server.launch.peer_port);
    stream.write_all(request.as_bytes()).expect("the request is sent");
    // Close the sending side, because etcd would keep the connection open for seconds after some responses.
    stream.shutdown(Shutdown::Write).expect("the connection is open");
    let response = http_client::read(&mut stream).expect("the member answers");
    let headers = ["content-type", "allow", "x-content-type-options"].map(|name| response.header(name));
    let has_cluster = response.header("x-etcd-cluster-id").is_some();
    // etcd 3.5 lacks the last field, `hash_revision`.
    let text = response.body.split(",\"hash_revision\"").next().unwrap_or_default().trim_end_matches('}');
    format!("{method} {body}: {} {headers:?} {has_cluster} {text}", response.status)
}

async fn collect_responses(binary: &Path) -> Vec<String> {
    let server = Server::start(binary, &[]).await;
    let mut responses = vec![request_hash(&server, "GET", "", "{}")];
    for key in ["a", "b", "a", "c", "a"] {
        put(&server, key, "value").await.expect("the key is put");
    }
    compact(&server, 4).await;
    let revisions = ["-1", "0", "3", "4", "5", "6", "7", "null", "1.5", "\"5\"", "9223372036854775808"];
    let bodies = revisions.map(|revision| format!("{{\"revision\":{revision}}}"));
    let others = ["", "null", "[]", "{", "5", "{\"Revision\":5,\"other\":[]}"];
    let bodies = bodies.iter().map(String::as_str).chain(others);
    responses.extend(bodies.map(|body| request_hash(&server, "GET", "", body)));
    let members = http_client::get(server.launch.peer_port, "/members");
    for cluster in [members.header("x-etcd-cluster-id").expect("the id of the cluster"), "", "1234", "x"] {
        responses.push(request_hash(&server, "GET", &format!("X-Etcd-Cluster-ID: {cluster}\r\n"), "{}"));
    }
    responses.push(request_hash(&server, "POST", "", "{}"));
    responses.push(http_client::get(server.launch.client_port, "/members/hashkv").status.to_string());
    responses
}

#[tokio::test]
async fn hashkv_route_matches_etcd() {
    let Some(etcd) = peer_or_skip("hashkv_route_matches_etcd", "etcd") else { return };
    assert_eq!(collect_responses(decklog_program()).await, collect_responses(&etcd).await);
}

/// etcd cannot join the two Decklog members, but it is restored with the cluster ID and member ID of their third
/// member. That suffices to exchange hashes.
#[tokio::test]
async fn etcd_and_decklog_check_each_other() {
    let Some(etcd) = peer_or_skip("etcd_and_decklog_check_each_other", "etcd") else { return };
    let version = CapturedProcess::run(Command::new(&etcd).arg("--version"), "", LIMIT).expect("etcd ends");
    let is_old = version.stdout_text().contains("etcd Version: 3.5");
    let startup_check = if is_old { "--experimental-initial-corrupt-check=true" } else { STARTUP_CHECK };
    let snapshots = DivergentSnapshots::new().await;
    for value in ["right", "wrong"] {
        let members = [(decklog_program(), "right"), (decklog_program(), "right"), (&etcd, value)];
        let launches = snapshots.restore(&members, &[]);
        let servers = start_all(&[0, 1].map(|member| with_flag(&launches[member], PERIODIC_CHECK))).await;
        let checking = Server::spawn(with_flag(&launches[2], startup_check));
        if value == "right" {
            until("etcd has the same hash", async || checks(&servers, "periodic", "equal") > 0.0).await;
            let log = checking.launch.log();
            assert!(log.contains("checking passed") && !log.contains("failed hash kv request"), "{log}");
        } else {
            assert_stops(checking).await;
            let _unchecked = Server::spawn(launches[2].clone());
            let alarmed = first_alarms(&servers[0]).await;
            let others = [0, id(&servers[0]).await, id(&servers[1]).await];
            assert!(alarmed.len() == 1 && !others.contains(&alarmed[0]), "{alarmed:?}");
        }
    }
}

/// Starts three etcd members, the last of them with the wrong value, and waits until each accepts a write.
async fn start_etcd_cluster(snapshots: &DivergentSnapshots, etcd: &Path) -> Vec<Server> {
    let servers =
        start_all(&snapshots.restore(&["right", "right", "wrong"].map(|value| (etcd, value)), &[])).await;
    for server in &servers {
        until("the member writes", async || put(server, "d", "new").await.is_ok()).await;
    }
    servers
}

async fn prepare_take_over(server: Server) -> Launch {
    Launch { program: decklog_program().to_owned(), ..with_flag(&server.stop().await, "--take-over") }
}

/// In a mixed cluster, a Decklog member checks its data at startup, although no flag enables the check.
#[tokio::test]
async fn a_mixed_member_that_differs_does_not_start() {
    let Some(etcd) = peer_or_skip("a_mixed_member_that_differs_does_not_start", "etcd") else { return };
    let snapshots = DivergentSnapshots::new().await;
    let mut servers = start_etcd_cluster(&snapshots, &etcd).await;
    let wrong = prepare_take_over(servers.remove(2)).await;
    assert_stops(Server::spawn(wrong.clone())).await;
    assert!(!wrong.log().contains("ready to serve"), "{}", wrong.log());
    assert_eq!(alarms(&servers[0]).await, [0; 0]);
    until("the others still write", async || put(&servers[0], "e", "new").await.is_ok()).await;
}

/// When the corrupt member starts, only one peer responds, so no majority shows which of the two is wrong. The member
/// stops once the second peer returns.
#[tokio::test]
async fn a_mixed_member_stops_once_it_is_outvoted() {
    let Some(etcd) = peer_or_skip("a_mixed_member_stops_once_it_is_outvoted", "etcd") else { return };
    let snapshots = DivergentSnapshots::new().await;
    let mut servers = start_etcd_cluster(&snapshots, &etcd).await;
    let wrong = prepare_take_over(servers.remove(2)).await;
    let absent = servers.remove(1).stop().await;
    let mut wrong = Server::spawn(with_flag(&wrong, PERIODIC_CHECK));
    assert_eq!(first_alarms(&servers[0]).await, [0]);
    assert!(wrong.wait_for_log("ready to serve").await, "{}", wrong.launch.log());
    let _returned = Server::spawn(absent);
    assert_stops(wrong).await;
}
