//! Tests peer URLs that are spelled differently than in the member list, or that point to something other than a
//! Decklog peer port.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::cluster::members::{Cluster, Options};
use crate::cluster::membership::{add_despite_elections, add_member, check_write_and_read, list_members};
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const REMEDY: &str = "a peer URL must point to the peer port of a Decklog member";

fn with_hostname(url: &str) -> String {
    url.replace("127.0.0.1", "localhost")
}

/// Changes a stopped member's flags so that its own peer URL has `localhost` instead of the IP address.
fn use_hostname(cluster: &mut Cluster, member: usize) {
    let url = cluster.peer_url(member);
    for flag in &mut cluster.launch_of_stopped(member).more_flags {
        *flag = flag.replace(&url, &with_hostname(&url));
    }
}

#[tokio::test]
async fn a_new_member_finds_itself_by_its_address() {
    let mut cluster = Cluster::start_with(1, Options::without_reconfig_check(0)).await;
    let (member, url) = cluster.prepare_member().await;
    let log = cluster.start_until_failure(member).await;
    let refusal = format!("no member with the peer URLs {url}; its members have {}.", cluster.peer_url(0));
    assert!(log.contains(&refusal), "{log}");
    add_member(&cluster, 0, &with_hostname(&url), false).await.expect("the member is added");
    cluster.launch(member).await;
    check_write_and_read(&cluster, 0, member).await;

    let (member, url) = cluster.prepare_member().await;
    add_despite_elections(&cluster, 0, &url, false).await.expect("the member is added");
    use_hostname(&mut cluster, member);
    cluster.launch(member).await;
    check_write_and_read(&cluster, 0, member).await;
}

#[tokio::test]
async fn rejoining_replaces_the_member_with_the_same_address() {
    let mut cluster = Cluster::start_with(3, Options::without_reconfig_check(0)).await;
    let old_id = cluster.id(2);
    cluster.kill(2);
    cluster.delete_data(2);
    use_hostname(&mut cluster, 2);
    cluster.add_flags(2, &["--rejoin"]);
    cluster.launch(2).await;
    let ids: Vec<_> = list_members(&cluster, 0).await.iter().map(|member| member.id).collect();
    assert!(ids.len() == 3 && !ids.contains(&old_id), "{ids:?}");
}

/// Starts a server that sends `response` on every connection, and returns its URL.
async fn serve(response: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let url = format!("http://{}", listener.local_addr().expect("the socket has an address"));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(response).await?;
                stream.shutdown().await?;
                stream.read_to_end(&mut Vec::new()).await
            });
        }
    });
    url
}

/// Both an initial member and a joining member log what kind of server responded at a peer URL.
#[tokio::test]
async fn other_services_at_peer_urls_are_identified() {
    let other = Server::start(decklog_program(), &[]).await;
    for (url, cause) in [
        (other.launch.client_url(), "an HTTP server or proxy responded"),
        (serve(b"HTTP/1.1 400 Bad Request\r\n\r\n").await, "HTTP/1.1 400 Bad Request"),
        (serve(b"\0\0\0\x04\0\0\0\0\0").await, "an HTTP/2 server or proxy responded"),
        (serve(b"\x15\x03\x01\0\x02\x02\x46").await, "a TLS server responded"),
        (serve(b"SSH-2.0-OpenSSH_9.2\r\n").await, "another program responded"),
    ] {
        for state in ["new", "existing"] {
            let mut launch = Launch::new(decklog_program(), &[&format!("--initial-cluster-state={state}")]);
            launch.more_flags.push(format!("--initial-cluster=one={},two={url}", launch.peer_url()));
            let mut member = Server::spawn(launch);
            let has_remedy = member.wait_for_log(REMEDY).await;
            let log = member.launch.log();
            assert!(has_remedy && log.contains(cause), "{cause}, {state}: {log}");
        }
    }
}

/// At first, nothing listens at the peer URL. Then a server alternates between two TLS errors.
#[tokio::test]
async fn a_link_logs_each_kind_of_failure_once() {
    let port = free_port();
    let url = format!("https://127.0.0.1:{port}");
    let mut launch = Launch::new(decklog_program(), &["--initial-cluster-state=new"]);
    launch.more_flags.push(format!("--initial-cluster=one={},two={url}", launch.peer_url()));
    let member = Server::spawn(launch);
    let warnings = || -> Vec<serde_json::Value> {
        let log = member.launch.log();
        let lines = log.lines().filter(|line| line.contains("a member cannot be reached"));
        lines.filter_map(|line| serde_json::from_str(line).ok()).collect()
    };
    let count =
        |text: &str| warnings().iter().filter(|warning| warning["error"].to_string().contains(text)).count();
    until("the first failure is logged", async || count("Connection refused") > 0).await;

    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
    let attempts = AtomicUsize::new(0);
    let refuse = async {
        // 40 and 70 are the TLS alerts `handshake_failure` and `protocol_version`.
        for alert in [40, 70].into_iter().cycle() {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            drop(stream.write_all(&[0x15, 3, 3, 0, 2, 2, alert]).await);
            drop(stream.read_to_end(&mut Vec::new()).await);
            attempts.fetch_add(1, Ordering::Relaxed);
        }
    };
    let kinds = ["Connection refused", "HandshakeFailure", "ProtocolVersion"];
    let has_all = async || attempts.load(Ordering::Relaxed) >= 6 && kinds.iter().all(|kind| count(kind) > 0);
    tokio::select! {
        () = refuse => {}
        () = until("the new failures are logged", has_all) => {}
    }
    assert_eq!(kinds.map(count), [1; 3], "{:?}", warnings());
    assert!(warnings().iter().all(|line| line["name"] == "two" && line["url"] == url), "{:?}", warnings());
}
