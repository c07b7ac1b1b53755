//! The known differences between etcd 3.5, which the tests run, and etcd 3.7, which Decklog follows. Each has its
//! reason. No other difference is allowed.

use decklog::internal::wire::EncodedKeyValue;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::response_op::Response;
use decklog::internal::wire::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};

use crate::compat::response::StepResponse;
use crate::compat::sequences::Step;

/// `SortTarget.VALUE`, the only sort target for which etcd 3.7 must read the stored key-value pairs.
const SORT_BY_VALUE: i32 = 4;

/// Converts a response of etcd 3.5 into that of etcd 3.7. `step` must have the revisions and lease IDs that were sent.
pub fn convert_to_37(step: &Step, mut response: StepResponse) -> StepResponse {
    match (step, &mut response) {
        (Step::Range(request), StepResponse::Range(response)) => {
            remove_lease_from_keys_only(request, response)
        }
        (Step::Txn(request), StepResponse::Txn(response)) => convert_txn(request, response),
        (Step::HashKv(request), StepResponse::HashKv(response)) => {
            // etcd 3.5 does not report the hashed revision.
            let current = response.header.unwrap_or_default().revision;
            response.hash_revision = if request.revision == 0 { current } else { request.revision };
        }
        _ => {}
    }
    response
}

fn convert_txn(request: &TxnRequest, response: &mut TxnResponse) {
    let branch = if response.succeeded { &request.success } else { &request.failure };
    for (op, response) in branch.iter().zip(&mut response.responses) {
        match (&op.request, &mut response.response) {
            (Some(Request::RequestRange(request)), Some(Response::ResponseRange(response))) => {
                remove_lease_from_keys_only(request, response);
            }
            (Some(Request::RequestTxn(request)), Some(Response::ResponseTxn(response))) => {
                convert_txn(request, response)
            }
            _ => {}
        }
    }
}

/// Clears the lease IDs in a `keys_only` response. etcd 3.7 serves it from its index, which has no leases, whereas 3.5
/// reads the stored key-value pairs.
fn remove_lease_from_keys_only(request: &RangeRequest, response: &mut RangeResponse) {
    if !request.keys_only || request.sort_target == SORT_BY_VALUE {
        return;
    }
    for pair in &mut response.kvs {
        let mut decoded = pair.decode().expect("a normalized answer can be decoded");
        decoded.lease = 0;
        *pair = EncodedKeyValue::from(&decoded);
    }
}
