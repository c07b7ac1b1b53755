//! Tests `decklog gateway`, the TCP proxy.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::access::secure_channel;
use super::{put, with_timeout};
use crate::support::ports::free_port;
use crate::support::proxy::Proxy;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;
use crate::tls::{authority, client_tls, with_tls};

/// Listens on `port`, and returns the address. Each connection gets `response` after its first byte, or stays open and
/// silent if `response` is `None`.
async fn fake_member(port: u16, response: Option<&'static [u8]>) -> String {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a free port");
    tokio::spawn(async move {
        let mut silent = Vec::new();
        while let Ok((mut socket, _)) = listener.accept().await {
            socket.read_u8().await.expect("the client speaks first");
            match response {
                Some(response) => socket.write_all(response).await.expect("the client waits"),
                None => silent.push(socket),
            }
        }
    });
    format!("127.0.0.1:{port}")
}

/// Sends one byte on a new connection, closes the sending side, and returns the response.
async fn exchange(gateway: &Proxy) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", gateway.port)).await.expect("the gateway listens");
    socket.write_all(b"?").await.expect("it is buffered");
    socket.shutdown().await.expect("it is open");
    let mut response = String::new();
    // If no member is available, the connection may be reset, so read errors are ignored.
    drop(with_timeout(socket.read_to_string(&mut response)).await);
    response
}

#[tokio::test]
async fn members_are_used_round_robin_and_a_dead_one_is_skipped() {
    let dead = format!("http://127.0.0.1:{}/", free_port());
    let members =
        [fake_member(free_port(), Some(b"a")).await, dead, fake_member(free_port(), Some(b"b")).await];
    let gateway = Proxy::gateway(&members, &[]).await;
    let mut responses = String::new();
    for _ in 0..6 {
        responses += &exchange(&gateway).await;
    }
    assert_eq!(responses, "ababab");
}

#[tokio::test]
async fn a_failed_member_is_tried_if_no_other_is_left_or_after_the_delay() {
    let (first, second) = (free_port(), free_port());
    let members = [first, second].map(|port| format!("127.0.0.1:{port}"));
    let (default_delay, short_delay) =
        (Proxy::gateway(&members, &[]).await, Proxy::gateway(&members, &["--retry-delay=1s"]).await);
    assert_eq!([exchange(&default_delay).await, exchange(&short_delay).await], ["", ""]);
    fake_member(second, Some(b"b")).await;
    assert_eq!([exchange(&default_delay).await, exchange(&short_delay).await], ["b", "b"]);
    fake_member(first, Some(b"a")).await;
    assert_eq!(exchange(&default_delay).await, "b");
    until("the delay is over", async || exchange(&short_delay).await == "a").await;
}

/// An unhealthy Decklog member closes the connection. With TLS, it first sends an alert, whose first byte is 0x15.
#[tokio::test]
async fn new_connections_avoid_an_unhealthy_or_hung_member() {
    for response in [Some(&b""[..]), Some(b"\x15"), None] {
        let members = [fake_member(free_port(), response).await, fake_member(free_port(), Some(b"b")).await];
        let gateway = Proxy::gateway(&members, &[]).await;
        let mut first = TcpStream::connect(("127.0.0.1", gateway.port)).await.expect("the gateway listens");
        first.write_all(b"?").await.expect("it is buffered");
        until("the gateway notices", async || gateway.log().contains("deactivated endpoint")).await;
        assert_eq!([exchange(&gateway).await, exchange(&gateway).await, exchange(&gateway).await], ["b"; 3]);
    }
}

#[tokio::test]
async fn tls_and_client_certificates_reach_the_member() {
    let (_dir, authority) = authority();
    let trust = format!("--trusted-ca-file={}", authority.file("ca.crt"));
    let (launch, url) = with_tls(decklog_program(), &authority, &[&trust]);
    let (_server, gateway) = (Server::launch(launch).await, Proxy::gateway(&[url], &[]).await);
    let mut tls = client_tls(&authority, "client");
    put(&secure_channel(&gateway, &tls), "a", "1").await.expect("written");
    (tls.cert, tls.key) = (None, None);
    assert!(put(&secure_channel(&gateway, &tls), "a", "2").await.is_err());
}
