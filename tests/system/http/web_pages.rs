//! Tests which requests from web pages a member accepts. The headers are those that a browser would send.

use std::io::{BufRead, BufReader, Write};

use crate::support::http_client;
use crate::support::server::{Server, decklog_program};

const PUT: &str = r#"{"key":"YQ=="}"#;
/// A page of another site sends a request to the member.
const FOREIGN: &str = "Host: localhost:2379\r\nOrigin: https://other.example";
/// The page's own host name resolves to the member.
const REBOUND: &str = "Host: other.example:2379\r\nOrigin: http://other.example:2379";

fn send(server: &Server, call: &str, headers: &str) -> u16 {
    let mut stream = http_client::connect(server.launch.client_port);
    let request = format!("{call} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{PUT}", PUT.len());
    stream.write_all(request.as_bytes()).expect("the request is sent");
    let line = BufReader::new(stream).lines().next().expect("a response").expect("a line");
    line.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status")
}

#[tokio::test]
async fn pages_of_other_sites_are_refused_by_default() {
    for console in ["--enable-ui=false", "--enable-ui"] {
        let server = Server::start(decklog_program(), &["--enable-v2", console]).await;
        for (headers, status) in [
            (FOREIGN, 403),
            ("Host: localhost:2379\r\nOrigin: null", 403),
            ("Host: localhost:2379\r\nOrigin: http://localhost:8080", 403),
            ("Host: localhost:2379\r\nOrigin: https://localhost:2379\r\nSec-Fetch-Site: cross-site", 403),
            (REBOUND, 421),
            ("Host: other.:2379\r\nOrigin: http://other.:2379", 421),
        ] {
            for call in ["POST /v3/kv/put", "OPTIONS /v3/kv/put", "POST /v2/keys/a", "GET /metrics"] {
                assert_eq!(send(&server, call, headers), status, "{console} {call} {headers}");
            }
            let websocket =
                format!("{headers}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a");
            assert_eq!(send(&server, "GET /v3/watch", &websocket), status, "{console} {headers}");
        }
        assert_eq!(server.metric("etcd_mvcc_put_total"), 0.0);
        for (headers, flag) in [(FOREIGN, "--cors"), (REBOUND, "--host-whitelist")] {
            let request = format!("GET /version HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n");
            let response =
                http_client::raw(server.launch.client_port, request.as_bytes()).expect("a response");
            assert!(response.body.contains(flag), "{response:?}");
        }
    }
}

/// A browser sends no `Origin` with a GET request for the page's own host.
#[tokio::test]
async fn a_rebound_page_cannot_read_v2_keys() {
    const BROWSER: &str = "Host: other.example:2379\r\nAccept-Language: en";
    let server = Server::start(decklog_program(), &["--enable-v2"]).await;
    for (call, headers, status) in [
        ("GET /v2/keys/", BROWSER, 421),
        ("GET /health", BROWSER, 200),
        ("GET /v2/keys/", "Host: 127.0.0.1:2379\r\nAccept-Language: en", 200),
        // Clients that are not browsers: most, and Node.js.
        ("GET /v2/keys/", "Host: other.example:2379", 200),
        ("GET /v2/keys/", "Host: other.example:2379\r\nAccept-Language: *\r\nSec-Fetch-Mode: cors", 200),
    ] {
        assert_eq!(send(&server, call, headers), status, "{call} {headers}");
    }
    let server = Server::start(decklog_program(), &["--enable-v2", "--host-whitelist=other.example"]).await;
    assert_eq!(send(&server, "GET /v2/keys/", BROWSER), 200);
}

/// A page can request a URL without an `Origin`, and then read the response from the browser's cache if it allows that.
#[tokio::test]
async fn a_cached_response_is_readable_by_other_sites_only_with_cors() {
    for (flags, expected) in [(&["--enable-v2"][..], None), (&["--enable-v2", "--cors=*"], Some("*"))] {
        let server = Server::start(decklog_program(), flags).await;
        for path in ["/v2/keys/", "/metrics"] {
            let response = http_client::get(server.launch.client_port, path);
            assert_eq!(response.status, 200, "{path}");
            assert_eq!(response.header("access-control-allow-origin"), expected, "{path}");
        }
    }
}

#[tokio::test]
async fn own_pages_and_other_clients_are_served_by_default() {
    let flags = ["--enable-ui", "--advertise-client-urls=http://Store.example:2379"];
    let server = Server::start(decklog_program(), &flags).await;
    for host in ["localhost:2379", "127.0.0.1:2379", "[::1]:2379", "decklog-0", "store.example:2379"] {
        assert_eq!(
            send(&server, "POST /v3/kv/put", &format!("Host: {host}\r\nOrigin: http://{host}")),
            200,
            "{host}"
        );
    }
    // A client that is not a browser, and the console behind a proxy that terminates TLS.
    let proxied = "Host: service.example\r\nOrigin: https://console.example\r\nSec-Fetch-Site: same-origin";
    for headers in ["Host: service.example", proxied] {
        assert_eq!(send(&server, "POST /v3/kv/put", headers), 200, "{headers}");
    }
}

#[tokio::test]
async fn explicit_flags_decide() {
    for (flags, expected) in [
        (&["--cors=*"][..], [200, 200]),
        (&["--cors=*", "--enable-ui"], [403, 421]),
        (&["--cors=https://other.example"], [200, 421]),
        (&["--cors=https://friend.example"], [403, 421]),
        (&["--host-whitelist=*"], [403, 200]),
        (&["--host-whitelist=other.example"], [421, 200]),
    ] {
        let server = Server::start(decklog_program(), flags).await;
        assert_eq!(
            [FOREIGN, REBOUND].map(|headers| send(&server, "POST /v3/kv/put", headers)),
            expected,
            "{flags:?}"
        );
    }
}
