//! Tests gzip-compressed calls. etcd accepts them for every RPC, and compresses its responses to them.

use std::io::{Read, Write};
use std::path::Path;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::{EncodedKeyValue, etcdserverpb as pb};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message;

use super::raw_client::{Call, KEEP_ALIVE, PUT, RANGE, RawResponse, WATCH, framed, plain};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

/// The default gRPC message size limit in both etcd and Decklog.
const MAX_MESSAGE_BYTES: usize = 2 << 20;

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message).expect("writing to memory cannot fail");
    encoder.finish().expect("writing to memory cannot fail")
}

fn compressed(path: &'static str, message: &impl Message) -> Call {
    Call::new(path, framed(1, &gzip(&message.encode_to_vec()))).with("grpc-encoding", "gzip")
}

/// Sends a compressed `Range`. Returns the response, and whether the server compressed it.
async fn range(server: &Server, request: &pb::RangeRequest) -> (pb::RangeResponse, bool) {
    let mut response = compressed(RANGE, request).execute(server.launch.client_port).await;
    assert_eq!((response.messages.len(), &response.status), (1, &Some((0, String::new()))));
    let (is_compressed, message) = response.messages.remove(0);
    let message = if is_compressed == 1 { gunzip(&message) } else { message };
    (pb::RangeResponse::decode(message).expect("a valid message"), is_compressed == 1)
}

fn gunzip(bytes: &[u8]) -> Bytes {
    let mut plain = Vec::new();
    GzDecoder::new(bytes).read_to_end(&mut plain).expect("valid gzip");
    plain.into()
}

fn key(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn put(key: &str, value: Vec<u8>) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

/// Calls of every kind, with and without errors.
fn calls() -> Vec<(&'static str, Call)> {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let compressed_range = gzip(&key("k").encode_to_vec());
    let range_with_bytes = |bytes: &[u8]| Call::new(RANGE, framed(1, bytes)).with("grpc-encoding", "gzip");
    let mut wrong_checksum = compressed_range.clone();
    let checksum_start = wrong_checksum.len() - 8;
    wrong_checksum[checksum_start] ^= 1;
    vec![
        ("a put", compressed(PUT, &put("k", b"value".to_vec()))),
        ("a range", compressed(RANGE, &key("k"))),
        ("a transaction", compressed("/etcdserverpb.KV/Txn", &pb::TxnRequest::default())),
        ("a lease", compressed("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 100, id: 7 })),
        ("members", compressed("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest::default())),
        ("a renewal", compressed(KEEP_ALIVE, &pb::LeaseKeepAliveRequest { id: 7 })),
        ("a watch", compressed(WATCH, &watch).with("grpc-timeout", "300m").without_half_close()),
        ("an error", compressed(PUT, &put("", Vec::new()))),
        ("an uncompressed message", Call::new(RANGE, plain(&key("k"))).with("grpc-encoding", "gzip")),
        ("gzip only for the answer", Call::new(RANGE, plain(&key("k"))).with("grpc-accept-encoding", "gzip")),
        ("the encoding `identity`", Call::new(RANGE, plain(&key("k"))).with("grpc-encoding", "identity")),
        ("an empty encoding", Call::new(RANGE, plain(&key("k"))).with("grpc-encoding", "")),
        ("an unknown encoding", Call::new(RANGE, plain(&key("k"))).with("grpc-encoding", "deflate")),
        ("an unknown encoding in a stream", Call::new(WATCH, plain(&watch)).with("grpc-encoding", "GZIP")),
        ("compressed without a header", Call::new(RANGE, framed(1, &compressed_range))),
        ("an unknown compression flag", Call::new(RANGE, framed(2, &compressed_range))),
        ("an unknown compression flag in a stream", Call::new(WATCH, framed(2, &compressed_range))),
        ("no gzip data", range_with_bytes(b"")),
        ("half a gzip header", range_with_bytes(b"garbage")),
        ("an invalid gzip header", range_with_bytes(b"garbage that is long enough")),
        ("half of the data", range_with_bytes(&compressed_range[..12])),
        ("a wrong checksum", range_with_bytes(&wrong_checksum)),
        ("two gzip members", range_with_bytes(&[compressed_range.clone(), gzip(&[])].concat())),
        ("above the limit", compressed(PUT, &put("k", vec![0; MAX_MESSAGE_BYTES]))),
        ("far above the limit", compressed(PUT, &put("k", vec![0; 200 << 20]))),
        ("far above the limit in a stream", compressed(WATCH, &put("k", vec![0; 200 << 20]))),
        ("above the limit when compressed", range_with_bytes(&vec![0; MAX_MESSAGE_BYTES + 1])),
    ]
}

/// Removes the parts of a response that differ between etcd and Decklog. Only the compression flag of each message
/// remains.
fn comparable(response: RawResponse) -> RawResponse {
    let messages: Vec<_> =
        response.messages.into_iter().map(|(compressed, _)| (compressed, Bytes::new())).collect();
    // The headers of a stream may come before its first message.
    let encoding = response.encoding.filter(|_| !messages.is_empty());
    RawResponse { encoding, messages, ..response }
}

async fn collect_responses(binary: &Path, flags: &[&str]) -> Vec<(&'static str, RawResponse)> {
    let server = Server::start(binary, flags).await;
    let mut responses = Vec::new();
    for (name, call) in calls() {
        responses.push((name, comparable(call.execute(server.launch.client_port).await)));
    }
    responses
}

#[tokio::test]
async fn responses_to_compressed_calls_match_etcd() {
    let Some(etcd) = peer_or_skip("responses_to_compressed_calls_match_etcd", "etcd") else { return };
    let (expected, found) = tokio::join!(
        collect_responses(&etcd, &["--unsafe-no-fsync"]),
        collect_responses(decklog_program(), &[])
    );
    for ((name, mut expected), (_, found)) in expected.into_iter().zip(found) {
        println!("{name}: {found:?}");
        if name == "a watch" {
            // At the deadline, etcd usually resets the stream without a status.
            expected.status.clone_from(&found.status);
        }
        assert_eq!(expected, found, "{name}");
    }
}

/// The server compresses a response as a whole, and sends it uncompressed if compressing would take too much memory.
#[tokio::test]
async fn compressed_responses_of_any_length_are_complete() {
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.client_port;
    for number in 0..8 {
        let put = put(&format!("k{number}"), vec![b'a' + number; 1 << 20]);
        assert_eq!(compressed(PUT, &put).execute(port).await.status, Some((0, String::new())));
    }
    for (count, is_compressed) in [(0, true), (1, true), (3, true), (8, false)] {
        let range_end = format!("k{count}").into();
        let (response, was_compressed) = range(&server, &pb::RangeRequest { range_end, ..key("k") }).await;
        let value = |pair: &EncodedKeyValue| {
            let value = pair.decode().expect("a valid pair").value;
            (value.len(), value[0])
        };
        let values: Vec<_> = response.kvs.iter().map(value).collect();
        let expected: Vec<_> = (0..count).map(|number| (1 << 20, b'a' + number)).collect();
        assert_eq!(values, expected);
        assert_eq!(was_compressed, is_compressed, "with {count} values");
    }
}
