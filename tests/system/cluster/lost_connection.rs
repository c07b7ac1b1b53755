//! Tests a forwarded write during which the follower's connection to the leader breaks. The write may or may not have
//! taken effect, and the client's error states the cause.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::PutRequest;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::members::{Cluster, Options, channel};

/// The key of the write. The proxy cuts the connection that carries this key, so the write is lost.
const MARKER: &str = "what-the-connection-breaks-on";
const TIMEOUT: Duration = Duration::from_secs(120);

/// Forwards connections to `port`, and closes each connection on which `MARKER` arrives.
async fn forward_connections(listener: TcpListener, port: u16) {
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(async move {
            // If the member does not listen, the connection closes.
            if let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await {
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                tokio::select! {
                    () = forward_until_marker(&mut from_client, &mut to_server) => {}
                    _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
                }
            }
        });
    }
}

async fn forward_until_marker(
    input: &mut (impl AsyncReadExt + Unpin),
    output: &mut (impl AsyncWriteExt + Unpin),
) {
    let (mut buffer, mut seen) = (vec![0; 64 << 10], Vec::new());
    while let Ok(length) = input.read(&mut buffer).await
        && length > 0
    {
        seen.extend_from_slice(&buffer[..length]);
        if seen.windows(MARKER.len()).any(|window| window == MARKER.as_bytes()) {
            return;
        }
        seen.drain(..seen.len().saturating_sub(MARKER.len()));
        if output.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// Three members that reach each other through the proxies.
async fn cluster_behind_proxies() -> Cluster {
    let (mut listeners, mut urls) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port is free");
        urls.push(format!("http://{}", listener.local_addr().expect("the socket has an address")));
        listeners.push(listener);
    }
    let initial_cluster: Vec<String> =
        urls.iter().enumerate().map(|(member, url)| format!("m{member}={url}")).collect();
    let mut listeners = listeners.into_iter();
    Cluster::start_customized(3, Options::default(), |member, launch| {
        launch.more_flags.push(format!("--initial-advertise-peer-urls={}", urls[member]));
        launch.more_flags.push(format!("--initial-cluster={}", initial_cluster.join(",")));
        tokio::spawn(forward_connections(
            listeners.next().expect("each member has a listener"),
            launch.peer_port,
        ));
    })
    .await
}

#[tokio::test]
async fn a_forwarded_write_reports_a_lost_connection() {
    let cluster = cluster_behind_proxies().await;
    let lost_write = async {
        loop {
            let follower = (cluster.leader().await + 1) % 3;
            let request = PutRequest { key: MARKER.into(), ..PutRequest::default() };
            let result = KvClient::new(channel(&cluster.urls()[follower])).put(request).await;
            let error = result.expect_err("the write fails").message().to_owned();
            // On a busy machine another leader may have been elected meanwhile.
            if !error.contains("leader") {
                return (follower, error);
            }
        }
    };
    let (follower, error) =
        tokio::time::timeout(TIMEOUT, lost_write).await.expect("the follower answers in time");
    assert_eq!(error, "etcdserver: request timed out, possibly due to connection lost");
    cluster.put_at(follower, "key", "value").await;
}
