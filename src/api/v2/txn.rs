//! Helpers that build and run the v3 transactions behind v2 requests.

use bytes::Bytes;
use tonic::Request;

use super::V2Api;
use super::access::V2User;
use super::error::{V2Error, V2Fault};
use crate::base::budget::Account;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::kv_server::Kv;
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::etcdserverpb::response_op::Response as OpResponse;
use crate::wire::{EncodedKeyValue, KeyValue};

/// The result of a transaction.
pub(super) struct TxnResult {
    pub succeeded: bool,
    pub index: i64,
    /// The key-value pairs that the transaction read, overwrote or deleted individually. Pairs removed by a range
    /// deletion are not included.
    pub pairs: Vec<KeyValue>,
    /// The number of keys in each range that the transaction read.
    pub counts: Vec<i64>,
}

impl V2Api {
    /// Runs a v3 transaction as root. The caller must already have checked the user's permissions.
    pub(super) async fn txn(
        &self,
        user: &V2User,
        compare: Vec<pb::Compare>,
        success: Vec<pb::RequestOp>,
    ) -> Result<TxnResult, V2Error> {
        self.run_txn(user.root_request(pb::TxnRequest { compare, success, failure: Vec::new() })).await
    }

    async fn run_txn(&self, request: Request<pb::TxnRequest>) -> Result<TxnResult, V2Error> {
        let response = self.kv.txn(request).await?.into_inner();
        let (mut pairs, mut counts): (Vec<EncodedKeyValue>, _) = (Vec::new(), Vec::new());
        for op_response in response.responses.into_iter().filter_map(|op_response| op_response.response) {
            match op_response {
                OpResponse::ResponseRange(range) => {
                    counts.push(range.count);
                    pairs.extend(range.kvs);
                }
                OpResponse::ResponsePut(put) => pairs.extend(put.prev_kv),
                OpResponse::ResponseDeleteRange(delete) => pairs.extend(delete.prev_kvs),
                OpResponse::ResponseTxn(_) => {}
            }
        }
        let pairs = pairs.iter().map(decode).collect::<Result<_, _>>()?;
        Ok(TxnResult {
            succeeded: response.succeeded,
            index: response.header.unwrap_or_default().revision,
            pairs,
            counts,
        })
    }

    /// Reads ranges serializably, from this member's local state.
    pub(super) async fn read(
        &self,
        user: &V2User,
        ranges: impl IntoIterator<Item = pb::RangeRequest>,
    ) -> Result<TxnResult, V2Error> {
        let local =
            |range| operation(Operation::RequestRange(pb::RangeRequest { serializable: true, ..range }));
        let success = ranges.into_iter().map(local).collect();
        let mut request = user.root_request(pb::TxnRequest { success, ..pb::TxnRequest::default() });
        // Use the unlimited internal account, because these reads serve the server's own checks and send nothing to a
        // client.
        request.extensions_mut().insert(Account::internal().clone());
        self.run_txn(request).await
    }
}

pub(super) fn decode(pair: &EncodedKeyValue) -> Result<KeyValue, V2Error> {
    pair.decode().map_err(|error| V2Fault::Internal.of(error))
}

/// Builds a request for one key at `revision`, where 0 means the latest revision.
pub(super) fn key_at(key: Bytes, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key, revision, ..pb::RangeRequest::default() }
}

pub(super) fn range((key, range_end): (Bytes, Bytes)) -> pb::RangeRequest {
    pb::RangeRequest { key, range_end, ..pb::RangeRequest::default() }
}

/// Returns the smallest key that sorts after `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn modified(key: Bytes, result: CompareResult, revision: i64) -> pb::Compare {
    let (target, target_union) = (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(revision)));
    pb::Compare { key, target, result: result.into(), target_union, ..pb::Compare::default() }
}

pub(super) fn modified_at(key: Bytes, revision: i64) -> pb::Compare {
    modified(key, CompareResult::Equal, revision)
}

pub(super) fn modified_before(key: Bytes, revision: i64) -> pb::Compare {
    modified(key, CompareResult::Less, revision)
}

pub(super) fn exists(key: Bytes) -> pb::Compare {
    modified(key, CompareResult::Greater, 0)
}

pub(super) fn is_absent(key: Bytes) -> pb::Compare {
    modified_at(key, 0)
}

fn operation(request: Operation) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

pub(super) fn put(key: Bytes, value: Bytes, lease: i64) -> pb::RequestOp {
    operation(Operation::RequestPut(pb::PutRequest {
        key,
        value,
        lease,
        prev_kv: true,
        ..Default::default()
    }))
}

pub(super) fn delete(key: Bytes) -> pb::RequestOp {
    operation(Operation::RequestDeleteRange(pb::DeleteRangeRequest {
        key,
        range_end: Bytes::new(),
        prev_kv: true,
    }))
}

pub(super) fn delete_all((key, range_end): (Bytes, Bytes)) -> pb::RequestOp {
    operation(Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false }))
}
