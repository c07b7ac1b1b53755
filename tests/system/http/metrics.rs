//! Tests the text format of `/metrics`: number formatting and compression.

use std::collections::BTreeSet;
use std::io::{Read, Write};

use flate2::read::GzDecoder;

use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

/// The bounds of all buckets as text, with the names of their histograms.
fn bucket_bounds(server: &Server) -> BTreeSet<(String, String)> {
    let text = http_client::get(server.launch.client_port, "/metrics").body;
    let buckets = text.lines().filter_map(|line| line.split_once("_bucket{"));
    let bound = |labels: &str| Some(labels.split_once("le=\"")?.1.split_once('"')?.0.to_owned());
    buckets.map(|(name, labels)| (name.to_owned(), bound(labels).expect("a bucket has a bound"))).collect()
}

#[tokio::test]
async fn bucket_bounds_are_written_as_in_etcd() {
    let Some(etcd) = peer_or_skip("bucket_bounds_are_written_as_in_etcd", "etcd") else { return };
    let (etcd, decklog) =
        tokio::join!(Server::start(&etcd, &["--unsafe-no-fsync"]), Server::start(decklog_program(), &[]));
    let (etcd_bounds, decklog_bounds) = (bucket_bounds(&etcd), bucket_bounds(&decklog));
    let missing: Vec<_> =
        etcd_bounds.difference(&decklog_bounds).filter(|(name, _)| !name.starts_with("go_")).collect();
    assert!(missing.is_empty(), "{missing:?}");
    assert!(
        decklog_bounds.contains(&("etcd_debugging_lease_ttl_total".to_owned(), "1.048576e+06".to_owned()))
    );
}

#[tokio::test]
async fn metrics_are_compressed_on_request() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut stream = http_client::connect(server.launch.client_port);
    let request = "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAccept-Encoding: gzip\r\n\r\n";
    stream.write_all(request.as_bytes()).expect("the server reads");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("the server answers");
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("a header");
    let head = String::from_utf8_lossy(&response[..end]);
    assert!(head.contains("content-encoding: gzip"), "{head}");
    let mut text = String::new();
    GzDecoder::new(&response[end + 4..]).read_to_string(&mut text).expect("valid gzip");
    assert!(text.contains("\netcd_server_has_leader 1\n"), "{text}");
}

#[tokio::test]
async fn a_successful_json_call_counts_as_ok() {
    let server = Server::start(decklog_program(), &[]).await;
    assert_eq!(http_client::post(server.launch.client_port, "/v3/kv/put", r#"{"key":"YQ=="}"#).status, 200);
    let text = http_client::get(server.launch.client_port, "/metrics").body;
    let is_count =
        |line: &&str| line.starts_with(r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put""#);
    assert!(text.lines().find(is_count).is_some_and(|line| line.ends_with(" 1")), "{text}");
}
