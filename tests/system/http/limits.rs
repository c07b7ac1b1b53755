//! Tests the request size limits. A request above `--max-request-bytes` gets etcd's error, and a request more than 512
//! KiB above it gets gRPC's error.

use std::io::{Read, Write};

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tonic::{Code, Status};

use crate::calls::raw_client::{PUT, plain};
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

const OVERHEAD: usize = 512 << 10;

async fn put(server: &Server, bytes: usize) -> Result<i64, (Code, String)> {
    let mut kv = KvClient::new(server.channel.clone());
    let put = PutRequest { key: "k".into(), value: Bytes::from(vec![b'x'; bytes]), ..Default::default() };
    let response =
        kv.put(put).await.map_err(|status: Status| (status.code(), status.message().to_owned()))?;
    Ok(response.into_inner().header.expect("every answer has a header").revision)
}

#[tokio::test]
async fn large_requests_are_refused_as_in_etcd() {
    let test = "large_requests_are_refused_as_in_etcd";
    let Some(etcd) = peer_or_skip(test, "etcd") else { return };
    for limit in [None, Some(4096)] {
        let flag = limit.map(|limit: usize| format!("--max-request-bytes={limit}"));
        let flags: Vec<&str> = flag.iter().map(String::as_str).collect();
        let etcd_flags = [&["--unsafe-no-fsync"], flags.as_slice()].concat();
        let (etcd, decklog) =
            tokio::join!(Server::start(&etcd, &etcd_flags), Server::start(decklog_program(), &flags));
        let limit = limit.unwrap_or(3 << 19);
        // The sizes are below `--max-request-bytes`, between it and gRPC's limit, above gRPC's limit, and finally small
        // again on the same connection.
        for bytes in [limit - 200, limit + 1, limit + OVERHEAD - 100, limit + OVERHEAD + 1, 50 << 20, 1] {
            let (expected, found) = (put(&etcd, bytes).await, put(&decklog, bytes).await);
            println!("{bytes}: {found:?}");
            assert_eq!(expected, found, "{bytes} bytes with a limit of {limit}");
        }
        let too_large = put(&decklog, limit + 1).await.expect_err("it exceeds the first limit");
        assert_eq!(too_large, (Code::InvalidArgument, "etcdserver: request is too large".to_owned()));
        let (code, text) = put(&decklog, limit + OVERHEAD).await.expect_err("it exceeds both limits");
        assert_eq!(code, Code::ResourceExhausted);
        assert!(
            text.starts_with("grpc: received message larger than max (")
                && text.ends_with(&format!(" vs. {})", limit + OVERHEAD)),
            "{text}"
        );
    }
}

/// tonic's default limit for the requests of a stream is 4 MiB.
#[tokio::test]
async fn a_raised_limit_also_applies_to_streams() {
    let Some(etcd) = peer_or_skip("a_raised_limit_also_applies_to_streams", "etcd") else { return };
    let flags = ["--max-request-bytes=6000000"];
    let (etcd, decklog) =
        tokio::join!(Server::start(&etcd, &flags), Server::start(decklog_program(), &flags));
    for server in [etcd, decklog] {
        let create = WatchCreateRequest { key: vec![b'k'; 5_000_000].into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let opened = WatchClient::new(server.channel.clone()).watch(tokio_stream::once(request)).await;
        let response = opened.expect("the stream opens").into_inner().message().await;
        let response = response.expect("the request is accepted").expect("the stream stays open");
        assert!(response.created && !response.canceled, "{response:?}");
    }
}

/// A login proxy adds large cookies.
#[tokio::test]
async fn http1_headers_may_have_32_kib() {
    let server = Server::start(decklog_program(), &[]).await;
    for (bytes, end, expected) in [(24 << 10, "\r\n\r\n", "200"), (32 << 10, "", "431")] {
        let (mut stream, mut status) = (http_client::connect(server.launch.client_port), [0; 12]);
        let request = format!("GET /version HTTP/1.1\r\nHost: a\r\nCookie: {}{end}", "c".repeat(bytes));
        stream.write_all(request.as_bytes()).expect("the request is sent");
        stream.read_exact(&mut status).expect("the server answers");
        assert_eq!(String::from_utf8_lossy(&status), format!("HTTP/1.1 {expected}"));
    }
}

#[tokio::test]
async fn only_content_types_of_grpc_are_executed() {
    let etcd = peer_or_skip("only_content_types_of_grpc_are_executed", "etcd");
    for binary in [Some(decklog_program().to_owned()), etcd].into_iter().flatten() {
        let server = Server::start(&binary, &[]).await;
        let port = server.launch.client_port;
        for (kind, expected) in [("-web+proto", 415), ("-web", 415), ("+proto", 200), (";charset=utf-8", 200)]
        {
            let socket =
                tokio::net::TcpStream::connect(("127.0.0.1", port)).await.expect("the server listens");
            let (client, connection) = h2::client::handshake(socket).await.expect("the server speaks HTTP/2");
            tokio::spawn(connection);
            let request = http::Request::post(format!("http://127.0.0.1:{port}{PUT}"));
            let request = request.header("content-type", format!("application/grpc{kind}")).body(());
            let mut client = client.ready().await.expect("the connection is open");
            let (response, mut body) = client.send_request(request.expect("a request"), false).expect("sent");
            body.send_data(plain(&PutRequest { key: "k".into(), ..Default::default() }), true).expect("sent");
            assert_eq!(
                response.await.expect("a response").status(),
                expected,
                "{}: {kind}",
                binary.display()
            );
        }
        assert_eq!(put(&server, 1).await, Ok(4), "{}: two earlier puts were executed", binary.display());
    }
}
