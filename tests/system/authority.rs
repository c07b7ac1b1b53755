//! Tests clients whose HTTP/2 `:authority` is not a valid address. Old Go clients send such values, and others send a
//! list of endpoints or a Unix socket path. etcd accepts all of them.

use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_request::RequestUnion;
use pb::{PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;
use serde_json::json;

use crate::http2::{self, DATA, END_HEADERS, END_STREAM, HEADERS, RESET, frame, grpc_headers};
use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{until, wait_for};

/// A gRPC message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
const AUTHORITIES: [&str; 6] =
    ["", "#initially=[http://h:1]", "a:1,b:2", "/run/x.sock", "größe:1", "localhost"];

/// A raw HTTP/2 client that sends `:authority` as gRPC's C library does: as a literal in the first call, and as an
/// index into the HPACK table in later calls.
struct Client {
    connection: TcpStream,
    authority: &'static str,
    next_stream: u32,
}

impl Client {
    fn connect(server: &Server, authority: &'static str) -> Self {
        Self { connection: http2::connect(server.launch.client_port), authority, next_stream: 1 }
    }

    fn call(&mut self, path: &str, message: &impl Message, flags: u8) {
        let text =
            |text: &str| [&[u8::try_from(text.len()).expect("a short text")], text.as_bytes()].concat();
        let authority = match self.next_stream {
            1 => [vec![0x40], text(":authority"), text(self.authority)].concat(),
            _ => vec![0x80 | 62],
        };
        let headers = grpc_headers(path);
        let localhost = [vec![1], text("localhost")].concat();
        let position = headers.windows(localhost.len()).position(|bytes| bytes == localhost);
        let (begin, end) = headers.split_at(position.expect("the headers contain an authority"));
        let headers = [begin, &authority, &end[localhost.len()..]].concat();
        let length = u32::try_from(message.encoded_len()).expect("a small message").to_be_bytes();
        let message = [&[0], &length[..], &message.encode_to_vec()].concat();
        let frames = [
            frame(HEADERS, END_HEADERS, self.next_stream, &headers),
            frame(DATA, flags, self.next_stream, &message),
        ];
        self.connection.write_all(&frames.concat()).expect("the server reads");
        self.next_stream += 2;
    }

    /// Reads the next gRPC message, from whichever call on the connection sends one first.
    fn next_message(&mut self) -> Vec<u8> {
        loop {
            match http2::read_frame(&mut self.connection) {
                Ok((DATA, message)) if !message.is_empty() => return message[PREFIX_BYTES..].to_vec(),
                Ok((RESET, reason)) => panic!("the authority {:?} is refused: {reason:?}", self.authority),
                Ok(_) => {}
                Err(error) => panic!("the authority {:?} ends the connection: {error}", self.authority),
            }
        }
    }
}

/// Makes several calls and a watch on one connection per authority.
async fn assert_accepts_every_authority(binary: &Path) {
    let server = Server::start(binary, &[]).await;
    for authority in AUTHORITIES {
        let mut client = Client::connect(&server, authority);
        let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        client.call("/etcdserverpb.Watch/Watch", &create, 0);
        let created = WatchResponse::decode(client.next_message().as_slice()).expect("a valid message");
        assert!(created.created, "{authority:?}");
        let put = PutRequest { key: "key".into(), value: authority.into(), ..Default::default() };
        client.call("/etcdserverpb.KV/Put", &put, END_STREAM);
        // The watch event may arrive before or after the put's response.
        let event_counts = [client.next_message(), client.next_message()];
        let event_counts = event_counts.map(|message| {
            WatchResponse::decode(message.as_slice()).map_or(0, |response| response.events.len())
        });
        assert_eq!(event_counts.iter().sum::<usize>(), 1, "{authority:?}");
        client.call(
            "/etcdserverpb.KV/Range",
            &RangeRequest { key: "key".into(), ..Default::default() },
            END_STREAM,
        );
        let found = RangeResponse::decode(client.next_message().as_slice()).expect("a valid message");
        let pair = found.kvs[0].decode().expect("a pair");
        assert_eq!(pair.value, authority.as_bytes());
    }
}

#[tokio::test]
async fn every_authority_is_accepted() {
    assert_accepts_every_authority(decklog_program()).await;
}

#[tokio::test]
async fn etcd_accepts_every_authority() {
    let Some(etcd) = peer_or_skip("etcd_accepts_every_authority", "etcd") else { return };
    assert_accepts_every_authority(&etcd).await;
}

/// grpcurl is a Go client, and Go's clients send headers in Huffman code.
#[tokio::test]
async fn grpcurl_works_with_any_authority() {
    let test = "grpcurl_works_with_any_authority";
    let Some(grpcurl) = peer_or_skip(test, "grpcurl") else { return };
    let server = Server::start(decklog_program(), &[]).await;
    for authority in AUTHORITIES.into_iter().filter(|authority| !authority.is_empty()) {
        let mut command = Command::new(&grpcurl);
        command.args([
            "-plaintext",
            "-authority",
            authority,
            "-import-path",
            "proto",
            "-proto",
            "rpc.proto",
            "-d",
            "@",
        ]);
        command.arg(format!("127.0.0.1:{}", server.launch.client_port)).arg("etcdserverpb.Watch/Watch");
        let mut watch = CapturedProcess::spawn(command.current_dir(env!("CARGO_MANIFEST_DIR")));
        watch.write(r#"{"create_request": {"key": "a2V5"}}"#);
        until("the watch is created", async || watch.output_so_far().contains("created")).await;
        let put = PutRequest { key: "key".into(), ..Default::default() };
        KvClient::new(server.channel.clone()).put(put).await.expect("the server answers");
        until("the watch receives the event", async || watch.output_so_far().contains("events")).await;
    }
}

/// Queries a DNS server for the IPv4 address of `one.example.org`. Returns the raw response, which is empty if none
/// arrives.
fn query_dns(port: u16) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("a limit above zero");
    // One question, with recursion: its name, type A, class IN.
    let question =
        b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03one\x07example\x03org\x00\x00\x01\x00\x01";
    let mut response = vec![0; 512];
    let received = socket.send_to(question, ("127.0.0.1", port)).and_then(|_| socket.recv(&mut response));
    response.truncate(received.unwrap_or(0));
    response
}

#[tokio::test]
async fn coredns_serves_records_stored_in_decklog() {
    let Some(coredns) = peer_or_skip("coredns_serves_records_stored_in_decklog", "coredns") else { return };
    let server = Server::start(decklog_program(), &[]).await;
    let port = free_port();
    let etcd = format!("etcd example.org {{\n path /skydns\n endpoint {}\n }}", server.launch.client_url());
    let file = server.launch.folder.path().join("Corefile");
    fs::write(&file, format!(".:{port} {{\n bind 127.0.0.1\n {etcd}\n errors\n}}\n")).expect("written");
    let dns = CapturedProcess::spawn(Command::new(coredns).arg("-conf").arg(&file));
    for host in [[192, 0, 2, 7], [192, 0, 2, 8]] {
        let record = json!({"host": Ipv4Addr::from(host).to_string(), "ttl": 60}).to_string();
        let put =
            PutRequest { key: "/skydns/org/example/one".into(), value: record.into(), ..Default::default() };
        KvClient::new(server.channel.clone()).put(put).await.expect("the server answers");
        let response =
            wait_for(async || Some(query_dns(port)).filter(|response| response.ends_with(&host))).await;
        assert!(response.is_some(), "CoreDNS does not answer with {host:?}: {}", dns.output_so_far());
    }
}
