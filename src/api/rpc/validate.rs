//! Stateless request validation, performed in the same order as in etcd, and the quota cost of requests.

mod changed;

use bytes::Bytes;

use crate::client_error::ClientError;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::etcdserverpb::request_op::Request as Operation;
use changed::ChangedKeys;

/// Quota cost of a put in bytes, in addition to its key and value.
const PUT_COST: u64 = 256;
/// Quota cost of a lease grant in bytes.
pub const GRANT_COST: u64 = 64;
/// The maximum depth of nested transactions. The protobuf decoder has a recursion limit, and a raft entry nests two
/// messages deeper than the client's request. Without a stricter limit here, an accepted request could produce an entry
/// that cannot be decoded, and then no member could start.
pub const MAX_NESTED_TXNS: usize = 40;

/// # Errors
/// `EmptyKey`, `InvalidSortOption`.
pub fn range(request: &pb::RangeRequest) -> Result<(), ClientError> {
    if request.key.is_empty() {
        return Err(ClientError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(ClientError::InvalidSortOption);
    }
    Ok(())
}

/// # Errors
/// `EmptyKey`, `ValueProvided`, `LeaseProvided`.
pub fn put(request: &pb::PutRequest) -> Result<(), ClientError> {
    if request.key.is_empty() {
        return Err(ClientError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(ClientError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(ClientError::LeaseProvided);
    }
    Ok(())
}

/// # Errors
/// `EmptyKey`.
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), ClientError> {
    if request.key.is_empty() { Err(ClientError::EmptyKey) } else { Ok(()) }
}

/// # Errors
/// `TooManyOps`, `DuplicateKey`, and the errors of compares and operations.
pub fn txn(request: &pb::TxnRequest, max_ops: usize) -> Result<(), ClientError> {
    operations(request, max_ops, MAX_NESTED_TXNS)?;
    changed_keys(&request.success)?;
    changed_keys(&request.failure)?;
    Ok(())
}

fn operations(request: &pb::TxnRequest, max_ops: usize, max_nested: usize) -> Result<(), ClientError> {
    let used = request.compare.len().max(request.success.len()).max(request.failure.len());
    if used > max_ops {
        return Err(ClientError::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ClientError::EmptyKey);
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Operation::RequestRange(request)) => range(request)?,
            Some(Operation::RequestPut(request)) => put(request)?,
            Some(Operation::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Operation::RequestTxn(_)) if max_nested == 0 => return Err(ClientError::TooManyOps),
            Some(Operation::RequestTxn(nested)) => operations(nested, max_ops - used, max_nested - 1)?,
            None => return Err(ClientError::KeyNotFound),
        }
    }
    Ok(())
}

/// Returns the keys that a branch changes. A branch may put a key only once, and may not also delete it. The two
/// branches of a nested transaction may change the same key, because only one of them runs. As in etcd, the puts of a
/// nested transaction are checked against earlier nested deletions, but not against later ones.
fn changed_keys(branch: &[pb::RequestOp]) -> Result<ChangedKeys, ClientError> {
    let mut changed = ChangedKeys::default();
    for operation in branch {
        if let Some(Operation::RequestDeleteRange(request)) = &operation.request {
            changed.deleted.add(request.key.clone(), request.range_end.clone());
        }
    }
    for operation in branch {
        if let Some(Operation::RequestTxn(nested)) = &operation.request {
            merge_nested(&mut changed, nested)?;
        }
    }
    for operation in branch {
        if let Some(Operation::RequestPut(request)) = &operation.request
            && (changed.deleted.contains(&request.key) || !changed.puts.insert(request.key.clone()))
        {
            return Err(ClientError::DuplicateKey);
        }
    }
    Ok(changed)
}

fn merge_nested(changed: &mut ChangedKeys, nested: &pb::TxnRequest) -> Result<(), ClientError> {
    let mut either = changed_keys(&nested.success)?;
    either.merge(changed_keys(&nested.failure)?);
    let is_deleted = |key: &Bytes| changed.deleted.contains(key);
    if !changed.puts.is_disjoint(&either.puts) || either.puts.iter().any(is_deleted) {
        return Err(ClientError::DuplicateKey);
    }
    changed.merge(either);
    Ok(())
}

/// Quota cost of a put, in bytes.
pub fn put_cost(request: &pb::PutRequest) -> u64 {
    PUT_COST + (request.key.len() + request.value.len()) as u64
}

/// Returns the quota cost of a transaction in bytes, which is that of its more expensive branch.
pub fn txn_cost(request: &pb::TxnRequest) -> u64 {
    let branch = |operations: &[pb::RequestOp]| -> u64 {
        operations
            .iter()
            .map(|operation| match &operation.request {
                Some(Operation::RequestPut(request)) => put_cost(request),
                Some(Operation::RequestTxn(nested)) => txn_cost(nested),
                _ => 0,
            })
            .sum()
    };
    branch(&request.success).max(branch(&request.failure))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::state::command::{self, Batch, Kind};

    fn put_op(key: &'static str) -> pb::RequestOp {
        let request = pb::PutRequest { key: key.into(), ..Default::default() };
        pb::RequestOp { request: Some(Operation::RequestPut(request)) }
    }

    fn delete_op(key: &'static str, range_end: &'static str) -> pb::RequestOp {
        let request =
            pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        pb::RequestOp { request: Some(Operation::RequestDeleteRange(request)) }
    }

    fn txn_op(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
        let nested = pb::TxnRequest { compare: Vec::new(), success, failure };
        pb::RequestOp { request: Some(Operation::RequestTxn(nested)) }
    }

    fn check(success: Vec<pb::RequestOp>) -> Result<(), ClientError> {
        txn(&pb::TxnRequest { success, ..Default::default() }, 4)
    }

    #[test]
    fn a_branch_may_change_a_key_only_once() {
        let duplicate = Err(ClientError::DuplicateKey);
        assert_eq!(check(vec![put_op("a"), put_op("b")]), Ok(()));
        assert_eq!(check(vec![put_op("a"), put_op("a")]), duplicate);
        assert_eq!(check(vec![put_op("b"), delete_op("a", "c")]), duplicate);
        assert_eq!(check(vec![put_op("c"), delete_op("b", "")]), Ok(()));
        // The range end `\0` means "no upper bound", but as in etcd, this check treats it as the smallest key.
        assert_eq!(check(vec![put_op("c"), delete_op("a", "c"), delete_op("b", "\0")]), Ok(()));
        assert_eq!(check(vec![delete_op("a", "c"), delete_op("b", "\0")]), Ok(()));
        assert_eq!(check(vec![txn_op(vec![put_op("a")], vec![put_op("a")])]), Ok(()));
        assert_eq!(check(vec![put_op("a"), txn_op(vec![put_op("a")], vec![])]), duplicate);
        assert_eq!(
            check(vec![txn_op(vec![put_op("a")], vec![]), txn_op(vec![], vec![put_op("a")])]),
            duplicate
        );
        assert_eq!(check(vec![delete_op("a", ""), txn_op(vec![], vec![put_op("a")])]), duplicate);
        let (deleting, putting) =
            (txn_op(vec![delete_op("a", "")], vec![]), txn_op(vec![put_op("a")], vec![]));
        assert_eq!(check(vec![deleting.clone(), putting.clone()]), duplicate);
        assert_eq!(check(vec![putting, deleting]), Ok(()));
    }

    /// Comparing every put with every deletion would take 5 billion steps, and block a front-end thread for 10 s.
    #[test]
    fn a_wide_transaction_is_checked_quickly() {
        const WIDTH: u32 = 42;
        fn tree(depth: u32, number: u32, operation: &dyn Fn(Bytes) -> Operation) -> pb::RequestOp {
            let request = match depth {
                0 => operation(Bytes::copy_from_slice(&number.to_be_bytes())),
                _ => {
                    let below = (0..WIDTH).map(|i| tree(depth - 1, number * WIDTH + i, operation));
                    Operation::RequestTxn(pb::TxnRequest { success: below.collect(), ..Default::default() })
                }
            };
            pb::RequestOp { request: Some(request) }
        }
        let delete =
            |key| Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() });
        let put = |key| Operation::RequestPut(pb::PutRequest { key, ..Default::default() });
        let (deletions, puts) = (tree(3, 1, &delete), tree(3, 2, &put));
        let success = vec![deletions.clone(), puts, tree(1, 0, &put)];
        assert_eq!(txn(&pb::TxnRequest { success, ..Default::default() }, 130), Ok(()));
        let success = vec![deletions, tree(3, 1, &put)];
        let refused = txn(&pb::TxnRequest { success, ..Default::default() }, 130);
        assert_eq!(refused, Err(ClientError::DuplicateKey));
    }

    #[test]
    fn accepted_transactions_can_be_decoded_from_the_log() {
        let put = pb::PutRequest { key: "k".into(), prev_kv: true, ..Default::default() };
        let mut op = pb::RequestOp { request: Some(Operation::RequestPut(put)) };
        for depth in 0..60 {
            let request = pb::TxnRequest { success: vec![op], ..Default::default() };
            let checked = txn(&request, 128);
            let entry = Batch { commands: vec![Kind::Txn(request.clone()).into()], ..Default::default() };
            let readable = command::decode(1, &entry.encode_to_vec().into()).is_ok();
            assert!(readable || checked == Err(ClientError::TooManyOps), "depth {depth}");
            assert_eq!(checked.is_ok(), depth <= MAX_NESTED_TXNS, "depth {depth}");
            op = pb::RequestOp { request: Some(Operation::RequestTxn(request)) };
        }
    }

    #[test]
    fn nested_transactions_share_the_operation_limit() {
        let nested = |ops: usize| txn_op(vec![delete_op("x", ""); ops], vec![]);
        assert_eq!(check(vec![nested(3)]), Ok(()));
        assert_eq!(check(vec![nested(4)]), Err(ClientError::TooManyOps));
        assert_eq!(check(vec![pb::RequestOp::default()]), Err(ClientError::KeyNotFound));
    }
}
