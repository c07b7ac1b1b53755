//! Tests idle, half-closed and dead connections, and listen addresses. Timeouts of a minute or more are tested in
//! `src/api/front/connection/tests.rs`, where the clock is paused.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;

use crate::support::http_client::{self, HttpResponse};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{until, wait_for};

/// Exceeds the connection limits of the metrics port and the peer port.
const IDLE_CONNECTIONS: usize = 100;
/// Codes in `/proc/net/tcp`: the state of an established connection, and the timer for keepalive probes.
const ESTABLISHED_STATE: &str = "01";
const KEEPALIVE: &str = "02";
/// The idle time before a TCP keepalive probe, in hundredths of a second, as in `/proc/net/tcp`.
const KEEPALIVE_TIME: i64 = 3000;

/// Starts a server with a separate metrics listener. Returns the server and its metrics port.
async fn serve(binary: &Path) -> (Server, u16) {
    let metrics_port = free_port();
    let metrics = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
    (Server::start(binary, &[&metrics]).await, metrics_port)
}

/// The client, peer and metrics port.
fn ports((server, metrics_port): &(Server, u16)) -> [u16; 3] {
    [server.launch.client_port, server.launch.peer_port, *metrics_port]
}

/// The kernel's timer for the server's end of a connection: its code, and the time until it fires.
fn tcp_timer(server_port: u16, client: &TcpStream) -> Option<(String, i64)> {
    let client_port = client.local_addr().expect("the client is connected").port();
    let connections = fs::read_to_string("/proc/net/tcp").expect("Linux has this file");
    connections.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, state, _, timer, ..] = fields[..] else { return None };
        let is_connection = local.ends_with(&format!(":{server_port:04X}"))
            && remote.ends_with(&format!(":{client_port:04X}"))
            && state == ESTABLISHED_STATE;
        let (kind, remaining) = timer.split_once(':')?;
        is_connection.then(|| (kind.to_owned(), i64::from_str_radix(remaining, 16).expect("a number")))
    })
}

/// Without TCP keepalive probes, load balancers would drop idle watches, and dead clients would keep their connections
/// for hours.
#[tokio::test]
async fn silent_connections_are_probed_after_30_seconds() {
    let test = "silent_connections_are_probed_after_30_seconds";
    let mut servers = vec![serve(decklog_program()).await];
    if let Some(etcd) = peer_or_skip(test, "etcd") {
        servers.push(serve(&etcd).await);
    }
    for server in &servers {
        for port in ports(server) {
            let client = http_client::connect(port);
            let timer =
                wait_for(async || tcp_timer(port, &client).filter(|(kind, _)| kind == KEEPALIVE)).await;
            let (_, remaining) =
                timer.unwrap_or_else(|| panic!("no keepalive: {:?}", tcp_timer(port, &client)));
            // The reported time is some ticks late, and more on a busy machine.
            assert!((1..=KEEPALIVE_TIME + 100).contains(&remaining), "{remaining} ticks on port {port}");
        }
    }
}

/// `nc -N` and busybox's wget close their sending side after the request.
#[tokio::test]
async fn half_closed_connections_get_a_response() {
    let server = serve(decklog_program()).await;
    let [client, peer, metrics] = ports(&server);
    for (port, path) in [(client, "/health"), (client, "/metrics"), (peer, "/version"), (metrics, "/readyz")]
    {
        let mut stream = http_client::connect(port);
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("the server reads");
        stream.shutdown(Shutdown::Write).expect("the connection is open");
        let response = http_client::read(&mut stream).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert_eq!(response.status, 200, "{path}: {response:?}");
    }
}

fn status_and_body(response: std::io::Result<HttpResponse>) -> Option<(u16, String)> {
    response.ok().map(|response| (response.status, response.body))
}

#[tokio::test]
async fn headers_are_checked_as_in_etcd() {
    let Some(etcd) = peer_or_skip("headers_are_checked_as_in_etcd", "etcd") else { return };
    let (etcd, decklog) = (serve(&etcd).await, serve(decklog_program()).await);
    let many: String = (0..150).map(|number| format!("X-{number}: y\r\n")).collect();
    let cases = [
        ("HTTP/1.1", format!("Host: x\r\n{many}"), 200),
        ("HTTP/1.1", String::new(), 400),
        ("HTTP/1.0", String::new(), 200),
        ("HTTP/1.1", "Host:\r\n".to_owned(), 200),
        ("HTTP/1.1", "Host: a:2379,b:2379\r\n".to_owned(), 200),
        ("HTTP/1.1", "Host: [::1]:2379\r\n".to_owned(), 200),
        ("HTTP/1.1", "Host: a b\r\n".to_owned(), 400),
        ("HTTP/1.1", "Host: größe\r\n".to_owned(), 400),
        ("HTTP/1.1", "Host: x\r\nHost: x\r\n".to_owned(), 400),
    ];
    for (version, headers, status) in cases {
        let request = format!("GET /livez {version}\r\n{headers}Connection: close\r\n\r\n");
        // The peer port has no such path, but it checks headers the same way.
        let send = |port| status_and_body(http_client::raw(port, request.as_bytes()));
        let [expected, found] = [&etcd, &decklog].map(|server| {
            let [client, _, metrics] = ports(server);
            [client, metrics].map(send)
        });
        assert_eq!(found, expected, "{version} {headers}");
        assert_eq!(found[0].as_ref().map(|(status, _)| *status), Some(status), "{version} {headers}");
    }
}

/// Idle connections must not use up the connection limit, because Kubernetes restarts a member whose probe gets no
/// response.
#[tokio::test]
async fn idle_connections_do_not_block_probes_or_members() {
    let server = serve(decklog_program()).await;
    let [_, peer, metrics] = ports(&server);
    for (port, path) in [(metrics, "/readyz"), (peer, "/members")] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
        let open = (0..IDLE_CONNECTIONS).map(|number| {
            let mut stream = http_client::connect(port);
            // Half of the idle connections have served a request, and are kept alive.
            if number % 2 == 0 {
                stream.write_all(request.as_bytes()).expect("the server reads");
                assert_ne!(stream.read(&mut [0; 1024]).expect("the server answers"), 0);
            }
            stream
        });
        let open: Vec<TcpStream> = open.collect();
        assert_eq!(http_client::get(port, path).status, 200);
        drop(open);
    }
}

/// Returns whether a server that listens on `urls` responds on IPv4 and on IPv6, or `None` if it does not start.
async fn families_served_at(binary: &Path, urls: &str) -> Option<[bool; 2]> {
    let mut launch = Launch::new(binary, &[]);
    let port = launch.client_port;
    launch.more_flags.push(format!("--listen-client-urls={}", urls.replace("PORT", &port.to_string())));
    let mut server = Server::spawn(launch);
    let started = wait_for(async || match server.exit_report() {
        Some(_) => Some(false),
        None => server.launch.log().contains("ready to serve client requests").then_some(true),
    });
    let has_started = started.await.expect("the server starts or ends");
    if !has_started {
        return None;
    }
    // etcd logs that it is ready before it responds to requests.
    until("the server answers", async || ["127.0.0.1", "::1"].iter().any(|host| responds(host, port))).await;
    Some(["127.0.0.1", "::1"].map(|host| responds(host, port)))
}

fn responds(host: &str, port: u16) -> bool {
    let Ok(mut stream) = TcpStream::connect((host, port)) else { return false };
    let request = b"GET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).is_ok()
        && http_client::read(&mut stream).is_ok_and(|response| response.status == 200)
}

#[tokio::test]
async fn wildcard_addresses_include_ipv4_and_ipv6() {
    let etcd = peer_or_skip("wildcard_addresses_include_ipv4_and_ipv6", "etcd");
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
    let (any_ipv4, any_ipv6) = ("http://0.0.0.0:PORT", "http://[::]:PORT");
    let (loopback, loopback_ipv6) = ("http://127.0.0.1:PORT", "http://[::1]:PORT");
    for (urls, is_compared, expected) in [
        (any_ipv4.to_owned(), true, Some([true, has_ipv6])),
        (loopback.to_owned(), true, Some([true, false])),
        (format!("{any_ipv4},{loopback}"), true, None),
        (any_ipv6.to_owned(), true, Some([true, true])),
        (format!("{loopback},{loopback_ipv6}"), true, Some([true, true])),
        (format!("{any_ipv4},{any_ipv6}"), true, None),
        // Earlier Decklog releases needed this combination, because their wildcard address did not include IPv6.
        (format!("{any_ipv4},{loopback_ipv6}"), false, Some([true, true])),
    ] {
        if urls.contains("[::") && !has_ipv6 {
            println!("no test of {urls}: this system has no IPv6");
            continue;
        }
        assert_eq!(families_served_at(decklog_program(), &urls).await, expected, "{urls}");
        if let Some(etcd) = etcd.as_ref().filter(|_| is_compared) {
            assert_eq!(families_served_at(etcd, &urls).await, expected, "etcd: {urls}");
        }
    }
}

#[tokio::test]
async fn addresses_covered_by_a_wildcard_are_refused() {
    let mut launch = Launch::new(decklog_program(), &[]);
    let port = launch.client_port;
    launch.more_flags.push(format!("--listen-metrics-urls=http://0.0.0.0:{port}"));
    let (status, launch) = Server::spawn(launch).ended().await;
    let line = format!(
        "decklog: cannot listen on 127.0.0.1:{port} and on 0.0.0.0:{port}, which includes every address; \
         remove one of them from the --listen flags\n"
    );
    assert_eq!((status.code(), launch.log()), (Some(1), line));
}
