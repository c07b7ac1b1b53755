//! Tests invalid, incomplete and excessive input. The server must keep serving other clients, and its memory use must
//! stay small.

use std::io::{Read, Write};
use std::net::TcpStream;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::Channel;

use crate::http2::{PREFACE, frame, session};
use crate::support::binaries::write_executable;
use crate::support::http_client;
use crate::support::seeds::seed;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const MEBIBYTE: usize = 1 << 20;
/// The limit for the growth of the server's memory in a test.
const MAX_GROWTH_BYTES: f64 = 64.0 * MEBIBYTE as f64;
const SILENT_CONNECTIONS: usize = 300;
const RANDOM_CONNECTIONS: usize = 100;

/// Inputs with their names. Each is sent on its own connection, which then stays open.
fn invalid_inputs() -> Vec<(&'static str, Vec<u8>)> {
    let headers = 1;
    let (settings, ping, continuation, window) = (4, 6, 9, 8);
    vec![
        ("only a line end", b"\r\n".to_vec()),
        ("no HTTP", b"hello there\r\n\r\n".to_vec()),
        ("zeros", vec![0; 4096]),
        ("a ClientHello", [b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(), vec![7; 500]].concat()),
        ("HTTP/0.9", b"GET /health\r\n".to_vec()),
        ("an unknown version", b"GET /health HTTP/9.9\r\n\r\n".to_vec()),
        ("half a request line", b"GET /hea".to_vec()),
        ("half a header", b"GET /health HTTP/1.1\r\nHost: 127.0.".to_vec()),
        ("a header without a name", b"GET /health HTTP/1.1\r\n: x\r\n\r\n".to_vec()),
        (
            "two content lengths",
            b"POST /health HTTP/1.1\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello".to_vec(),
        ),
        ("a negative content length", b"POST /health HTTP/1.1\r\nContent-Length: -5\r\n\r\nhello".to_vec()),
        (
            "a body below its content length",
            b"POST /health HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\nhello".to_vec(),
        ),
        (
            "a chunk with an invalid length",
            b"POST /none HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n".to_vec(),
        ),
        (
            "a path of 64 KiB",
            [b"GET /", vec![b'a'; 65_536].as_slice(), b" HTTP/1.1\r\nHost: x\r\n\r\n"].concat(),
        ),
        ("an endless line", vec![b'a'; MEBIBYTE]),
        (
            "a header of 1 MiB",
            [b"GET /health HTTP/1.1\r\nX: ", vec![b'a'; MEBIBYTE].as_slice(), b"\r\n\r\n"].concat(),
        ),
        (
            "10000 headers",
            [b"GET /health HTTP/1.1\r\n".to_vec(), b"X: y\r\n".repeat(10_000), b"\r\n".to_vec()].concat(),
        ),
        ("half a preface", PREFACE[..12].to_vec()),
        ("only a preface", PREFACE.to_vec()),
        ("garbage after the preface", [PREFACE, &[0xab; 9000]].concat()),
        ("a preface with a wrong end", b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n".to_vec()),
        (
            "the head of a frame of 16 MiB",
            [PREFACE, &frame(settings, 0, 0, &[]), &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]].concat(),
        ),
        ("settings on a stream", session(&[frame(settings, 0, 5, &[])])),
        ("settings with an invalid length", session(&[frame(settings, 0, 0, &[1, 2, 3])])),
        ("a window update of zero", session(&[frame(window, 0, 0, &[0; 4])])),
        ("data for an unknown stream", session(&[frame(0, 0, 7, b"data")])),
        ("invalid HPACK headers", session(&[frame(headers, 4, 1, &[0xff; 100])])),
        (
            "endless headers",
            session(&[frame(headers, 0, 1, &[]), frame(continuation, 0, 1, &[0x82; 1000]).repeat(2000)]),
        ),
        ("100000 pings", session(&[frame(ping, 0, 0, &[0; 8]).repeat(100_000)])),
        ("100000 settings", session(&[frame(settings, 0, 0, &[]).repeat(100_000)])),
        ("an unknown frame", session(&[frame(200, 0, 0, b"?"), frame(ping, 0, 0, &[1; 8])])),
    ]
}

/// Sends as much of `bytes` as a new connection accepts without blocking. The server may close the connection early.
fn send(port: u16, bytes: &[u8]) -> TcpStream {
    let mut stream = http_client::connect(port);
    // With a blocking socket, the test would hang if the server stopped reading.
    stream.set_nonblocking(true).expect("a socket");
    let mut rest = bytes;
    while let Ok(length) = stream.write(rest) {
        rest = &rest[length..];
        if rest.is_empty() {
            break;
        }
    }
    stream.set_nonblocking(false).expect("a socket");
    stream
}

/// Checks that other clients are served, on an older connection and on a new one.
async fn assert_healthy(server: &Server, before: &mut KvClient<Channel>, after: &str) {
    let put = PutRequest { key: "k".into(), value: after.to_owned().into(), ..Default::default() };
    before.put(put).await.unwrap_or_else(|error| panic!("after {after}: {error}"));
    let health = http_client::get(server.launch.client_port, "/health");
    assert_eq!(
        (health.status, health.body.as_str()),
        (200, "{\"health\":\"true\",\"reason\":\"\"}"),
        "after {after}"
    );
}

async fn assert_accepts_connections(server: &Server) {
    let mut kv = KvClient::connect(server.launch.client_url()).await.expect("the server listens");
    kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await.expect("the server answers");
}

#[tokio::test]
async fn invalid_input_does_not_harm_others() {
    let mut random = StdRng::seed_from_u64(seed());
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    let mut kv = KvClient::new(server.channel.clone());
    assert_healthy(&server, &mut kv, "the start").await;
    let memory = server.metric("process_resident_memory_bytes");
    let mut open: Vec<TcpStream> = (0..SILENT_CONNECTIONS).map(|_| http_client::connect(port)).collect();
    assert_healthy(&server, &mut kv, "silence").await;
    for (name, bytes) in invalid_inputs() {
        open.push(send(port, &bytes));
        assert_healthy(&server, &mut kv, name).await;
    }
    for _ in 0..RANDOM_CONNECTIONS {
        let mut bytes = vec![0; random.random_range(1..3000)];
        random.fill(bytes.as_mut_slice());
        let mut start = match random.random_range(0..3) {
            0 => Vec::new(),
            1 => b"GET / HTTP/1.1\r\n".to_vec(),
            _ => session(&[]),
        };
        start.extend(bytes);
        open.push(send(port, &start));
    }
    assert_healthy(&server, &mut kv, "random bytes").await;
    assert_accepts_connections(&server).await;
    let grown = server.metric("process_resident_memory_bytes") - memory;
    assert!(grown < MAX_GROWTH_BYTES, "the memory has grown by {grown} bytes");
    drop(open);
    assert_healthy(&server, &mut kv, "the end of all connections").await;
    let log = server.stop().await.log();
    assert!(!log.contains("panic"), "{log}");
}

/// The server does not read bodies that it does not need.
#[tokio::test]
async fn large_unneeded_bodies_take_no_memory() {
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    let memory = server.metric("process_resident_memory_bytes");
    let chunk = vec![b'x'; MEBIBYTE];
    for (path, content_type) in
        [("/health", "text/plain"), ("/none", "text/plain"), ("/etcdserverpb.KV/Put", "application/grpc")]
    {
        let mut stream = http_client::connect(port);
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: {content_type}\r\nContent-Length: 104857600\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).expect("the server reads");
        // The server may close the connection before the whole body is sent.
        let sent = (0..100).take_while(|_| stream.write_all(&chunk).is_ok()).count();
        println!("{path}: {sent} MiB sent");
        let grown = server.metric("process_resident_memory_bytes") - memory;
        assert!(grown < MAX_GROWTH_BYTES, "the memory has grown by {grown} bytes");
    }
    assert_accepts_writes(&server).await;
}

async fn assert_accepts_writes(server: &Server) {
    let mut kv = KvClient::connect(server.launch.client_url()).await.expect("the server listens");
    kv.put(PutRequest { key: "k".into(), ..Default::default() }).await.expect("the server answers");
    assert_accepts_connections(server).await;
}

#[test]
fn http_1_0_and_pipelining_are_supported() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let server = runtime.block_on(Server::start(decklog_program(), &[]));
    let port = server.launch.client_port;
    let response = http_client::raw(port, b"GET /health HTTP/1.0\r\n\r\n").expect("the server answers");
    assert_eq!((response.status, response.body.as_str()), (200, "{\"health\":\"true\",\"reason\":\"\"}"));
    // Several requests on one connection, which the last request closes.
    let mut stream = http_client::connect(port);
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\nGET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        .expect("the server reads");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("two answers");
    assert_eq!(text.matches("HTTP/1.1 200 OK").count(), 2, "{text}");
    assert!(
        http_client::raw(port, b"BREW /coffee HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .is_ok_and(|response| response.status == 404)
    );
}

/// With few file descriptors, new connections wait until others close. Open connections and the store still work.
/// Health probes have their own limit.
#[tokio::test]
async fn server_survives_a_lack_of_file_descriptors() {
    let limit = 100;
    let mut launch = Launch::new(decklog_program(), &[]);
    let metrics_port = Launch::new(decklog_program(), &[]).client_port;
    launch.more_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"));
    let script = launch.folder.path().join("limited");
    let text = format!("#!/bin/sh\nulimit -n {limit} && exec {} \"$@\"\n", decklog_program().display());
    write_executable(&script, text);
    launch.program = script;
    let server = Server::launch(launch).await;
    let mut kv = KvClient::new(server.channel.clone());
    let put = |value: String| PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
    kv.put(put("before".to_owned())).await.expect("the server answers");
    let port = server.launch.client_port;
    let open: Vec<TcpStream> = (0..2 * limit).map(|_| http_client::connect(port)).collect();
    until("the limit is reached", async || server.launch.log().contains("connection limit reached")).await;
    for number in 0..300 {
        let response = kv.put(put(format!("meanwhile {number}"))).await;
        response.unwrap_or_else(|error| panic!("an open connection fails: {error}\n{}", server.launch.log()));
    }
    assert_eq!(http_client::get(metrics_port, "/readyz").status, 200);
    drop(open);
    assert_eq!(http_client::get(port, "/readyz").status, 200);
    assert_accepts_connections(&server).await;
    server.signal("TERM");
    let (status, launch) = server.ended().await;
    let log = launch.log();
    assert_eq!((status.code(), log.matches("connection limit reached").count()), (Some(0), 1), "{log}");
}
