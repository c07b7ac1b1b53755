//! Tests of ranges with `keys_only` in a mixed cluster. Their responses include lease IDs in etcd 3.5 and 3.6, but not
//! in 3.7.

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::response_op::Response;
use decklog::internal::wire::{EncodedKeyValue, KeyValue, etcdserverpb as pb};

use super::Mixed;
use crate::cluster::leases::grant;
use crate::cluster::members::{channel, retry_until_ok};

/// Returns the key-value pairs that `range` yields on its own, in a read-only transaction, and in a writing
/// transaction.
async fn responses(url: &str, range: &pb::RangeRequest) -> Vec<Vec<KeyValue>> {
    let mut kv = KvClient::new(channel(url));
    let mut responses = vec![retry_until_ok(async || kv.range(range.clone()).await).await.into_inner()];
    let read = Request::RequestRange(range.clone());
    let write = Request::RequestPut(pb::PutRequest { key: "other".into(), ..Default::default() });
    for operations in [vec![read.clone()], vec![write, read]] {
        let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        let mut response = retry_until_ok(async || kv.txn(txn.clone()).await).await.into_inner();
        let Some(Response::ResponseRange(response)) = response.responses.pop().and_then(|it| it.response)
        else {
            panic!("the last operation is a range");
        };
        responses.push(response);
    }
    let decode = |pair: &EncodedKeyValue| pair.decode().expect("the pair is valid");
    responses.iter().map(|response| response.kvs.iter().map(decode).collect()).collect()
}

/// Prevents this bug: Decklog omitted the lease IDs even in a cluster with etcd 3.5 or 3.6.
#[tokio::test]
async fn etcd_and_decklog_return_the_same_leases() {
    let Some(mut mixed) = Mixed::start("keys-only ranges in a mixed cluster", &[]).await else { return };
    let put = async |mixed: &Mixed, key: &'static str, lease| {
        let put = pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() };
        let mut kv = KvClient::new(channel(&mixed.cluster.urls()[1]));
        retry_until_ok(async || kv.put(put.clone()).await).await;
    };
    put(&mixed, "c", grant(&mixed.cluster, 1, 600).await).await;
    put(&mixed, "b", 0).await;
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    put(&mixed, "a", grant(&mixed.cluster, 1, 600).await).await;
    let range =
        pb::RangeRequest { key: "a".into(), range_end: "d".into(), keys_only: true, ..Default::default() };
    let urls = mixed.cluster.urls();
    assert_eq!(responses(&urls[0], &range).await, responses(&urls[1], &range).await);

    // Long ranges use a different code path from short ones.
    let put =
        |key| Request::RequestPut(pb::PutRequest { key: format!("b{key}").into(), ..Default::default() });
    for first in [0, 100, 200] {
        let success = (first..first + 100).map(|key| pb::RequestOp { request: Some(put(key)) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        retry_until_ok(async || KvClient::new(channel(&urls[1])).txn(txn.clone()).await).await;
    }
    assert_eq!(responses(&urls[0], &range).await, responses(&urls[1], &range).await);
}
