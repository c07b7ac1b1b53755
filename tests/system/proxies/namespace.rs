//! Tests the gRPC proxy's `--namespace`. `compat/proxied.rs` runs random operation sequences in a namespace.

use bytes::Bytes;
use decklog::internal::wire::{RPCS, RawCodec, etcdserverpb as pb};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;
use tonic::client::Grpc;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{next, pair_text, proxied, put, read, watch};

/// Keys outside the namespace `shop/`: its neighbours in key order, and the key that equals the prefix.
const OUTSIDE: [&str; 5] = ["a", "shop", "shop/", "shop0", "z"];

async fn call(channel: &Channel, path: &str, message: Vec<u8>) -> Result<Bytes, Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.expect("the proxy listens");
    let response = client.unary(Request::new(message.into()), path.parse().expect("a path"), RawCodec).await;
    response.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn requests_for_all_keys_cover_only_the_namespace() {
    let (server, proxy) = proxied(&["--namespace=shop/"]).await;
    let channel = proxy.channel();
    let all = pb::WatchCreateRequest { range_end: "\0".into(), prev_kv: true, ..Default::default() };
    let mut stream = watch(&channel, "", vec![RequestUnion::CreateRequest(all)]).await;
    assert!(next(&mut stream).await.created);
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("granted");
    for key in OUTSIDE.into_iter().chain(["shop/a"]) {
        let request = pb::PutRequest { key: key.into(), lease: 7, ..Default::default() };
        KvClient::new(server.channel.clone()).put(request).await.expect("written");
    }
    assert_eq!(
        pair_text(&next(&mut stream).await.events[0].decode().expect("valid").kv.expect("a pair")),
        "a="
    );
    assert_eq!(read(&channel, "", "\0", "\0").await.expect("read"), ["a="]);
    let lease = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: true }).await;
    assert_eq!(lease.expect("the lease exists").into_inner().keys, ["a"]);

    let mut kv = KvClient::new(channel.clone());
    let range = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut chunks = kv.range_stream(range).await.expect("it opens").into_inner();
    let chunk = next(&mut chunks).await.range_response.expect("a piece");
    assert_eq!(chunk.kvs.iter().map(pair_text).collect::<Vec<_>>(), ["a="]);
    let delete =
        |key: &'static str| pb::DeleteRangeRequest { key: key.into(), range_end: "\0".into(), prev_kv: true };
    assert_eq!(kv.delete_range(delete("")).await.expect_err("no key").code(), Code::InvalidArgument);
    assert_eq!(kv.delete_range(delete("\0")).await.expect("deleted").into_inner().deleted, 1);
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    kv.txn(txn(Op::RequestTxn(txn(Op::RequestDeleteRange(delete("\0"))))))
        .await
        .expect("nothing is left to delete");
    assert_eq!(
        read(&server.channel, "", "\0", "\0").await.expect("read"),
        OUTSIDE.map(|key| format!("{key}="))
    );
}

#[tokio::test]
async fn compressed_and_repeated_keys_get_the_prefix() {
    let (server, proxy) = proxied(&["--namespace=shop/"]).await;
    let channel = proxy.channel();
    let mut kv = KvClient::new(channel.clone()).send_compressed(Gzip).accept_compressed(Gzip);
    let request = |key: &'static str| pb::PutRequest { key: key.into(), prev_kv: true, ..Default::default() };
    put(&channel, "a", "x".repeat(5000)).await.expect("written");
    let before = kv.put(request("a")).await.expect("written").into_inner().prev_kv.expect("the old pair");
    assert_eq!(pair_text(&before), format!("a={}", "x".repeat(5000)));
    // In protobuf, the last occurrence of a field wins.
    let twice = [request("b").encode_to_vec(), request("c").encode_to_vec()].concat();
    call(&channel, "/etcdserverpb.KV/Put", twice).await.expect("written");
    assert_eq!(read(&server.channel, "", "\0", "\0").await.expect("read"), ["shop/a=", "shop/c="]);
}

#[tokio::test]
async fn other_calls_and_bad_messages_are_refused() {
    let (server, proxy) = proxied(&["--namespace=shop/"]).await;
    let channel = proxy.channel();
    let decklog_rpcs = RPCS.iter().filter(|(service, ..)| service.starts_with("decklog"));
    let decklog_rpcs: Vec<_> =
        decklog_rpcs.map(|(service, method, ..)| format!("/{service}/{method}")).collect();
    assert!(decklog_rpcs.len() > 5);
    let others = [
        "/etcdserverpb.KV/New",
        "/etcdserverpb.Lease/New",
        "/etcdserverpb.KV/Put?a",
        "//etcdserverpb.KV/Put",
    ];
    let message = pb::PutRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    for path in decklog_rpcs.iter().map(String::as_str).chain(others).chain(["/v3/kv/put"]) {
        let refused = call(&channel, path, message.clone()).await.expect_err(path);
        assert!(
            refused.code() == Code::Unimplemented && refused.message().contains("namespace"),
            "{refused}"
        );
    }
    let damaged = call(&channel, "/etcdserverpb.KV/Put", [&message[..], &[0x12, 9]].concat()).await;
    assert_eq!(damaged.expect_err("the value is cut off").code(), Code::Internal);
    let endless = call(&channel, "/etcdserverpb.KV/Txn", [0x12, 0].repeat(500_000)).await;
    assert_eq!(endless.expect_err("too long").message(), "etcdserver: too many operations in txn request");
    assert_eq!(server.metric("etcd_mvcc_put_total"), 0.0);
}
