//! Tests Unix sockets on the same listeners as etcd supports them on.

use std::os::unix::fs::FileTypeExt;
use std::process::Command;

use super::{authority, client_tls, get, with_tls};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

#[tokio::test]
async fn unix_sockets_work_like_ports() {
    let (dir, authority) = authority();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let peer = format!("unix://{}", path("peer"));
    let flags = [
        format!("--listen-client-http-urls=unixs://{}", path("http")),
        format!("--listen-metrics-urls=unix:{}", path("metrics")),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=one={peer}"),
    ];
    let (mut launch, _) = with_tls(decklog_program(), &authority, &flags.each_ref().map(String::as_str));
    launch.more_flags.push(format!("--listen-client-urls={},unix://{}", launch.client_url(), path("client")));
    // A server that was killed leaves its sockets behind.
    for _ in 0..2 {
        let mut server = Server::launch(launch).await;
        let tls = client_tls(&authority, "client");
        for (url, expected) in [
            (format!("unix://{}", path("client")), "HTTP/1.1 404"),
            (format!("unixs://{}", path("http")), "HTTP/1.1 200"),
            (format!("unix://{}", path("metrics")), "HTTP/1.1 404"),
            (peer.clone(), "HTTP/1.1 200"),
        ] {
            assert_eq!(get(&url, &tls).await.as_deref(), Ok(expected), "{url}");
        }
        let health = ["health", "--endpoint", &format!("unix://{}", path("metrics"))];
        let output = CapturedProcess::run(Command::new(decklog_program()).args(health), "", LIMIT)
            .expect("the tool ends");
        assert_eq!(output.code, Some(0), "{output:?}");
        if let Some(etcdctl) = peer_or_skip("unix_sockets_work_like_ports", "etcdctl") {
            let endpoint = format!("--endpoints=unix://{}", path("client"));
            let output =
                CapturedProcess::run(Command::new(etcdctl).args([&endpoint, "put", "a", "b"]), "", LIMIT);
            assert_eq!(output.expect("the tool ends").stdout_text(), "OK\n");
        }
        server.process.0.kill().expect("the server runs");
        launch = server.ended().await.1;
    }
    let left = std::fs::metadata(path("client")).expect("the socket remains");
    assert!(left.file_type().is_socket());
}
