//! Executes transactions that write. The compares first select the *path*: the branch that runs at each nesting level.
//! All operations on the path are then checked, and finally executed. Nothing is written until all checks have passed.

use bytes::Bytes;

use super::kv::{check_key, check_lease, delete_range, put};
use super::{Applier, Caller, Failure, header};
use crate::base::version::keys_only_has_leases;
use crate::state::Tables;
use crate::state::command::{Outcome, Rejection};
use crate::state::lease::Leases;
use crate::state::mvcc::{TxnPath, TxnWrite, UnreadRanges};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;

impl Applier {
    pub(super) fn txn(&mut self, request: &pb::TxnRequest) -> Result<Outcome, Failure> {
        let mut write = self.keyspace.write();
        let path = TxnPath::choose(&write, request)?;
        check_puts(&write, &self.tables.leases, &path, &mut None)?;
        path.check_ranges(&write)?;
        write.count_as_command();
        let mut ranges = UnreadRanges::default();
        let mut response = execute(&mut write, &mut self.tables, &path, (&mut ranges, self.caller))?;
        response.header = Some(header(write.revision()));
        Ok(if ranges.is_empty() {
            Outcome::Txn(response)
        } else {
            Outcome::TxnWithUnreadRanges(Box::new((response, ranges)))
        })
    }
}

/// Checks whether any branch, at any depth, contains a put. The NOSPACE alarm rejects such transactions.
pub(super) fn has_put(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}

/// Checks all puts in the branches that will run.
///
/// `deleted_from` is the lowest start key among earlier deletions that have no upper bound. A put at or above it with
/// `ignore_value` or `ignore_lease` is rejected, because it would find no key, which crashes etcd members.
/// `rpc::validate` has already ruled out conflicts between puts and other deletions.
fn check_puts<'a>(
    write: &TxnWrite<'_>,
    leases: &Leases,
    path: &TxnPath<'a>,
    deleted_from: &mut Option<&'a Bytes>,
) -> Result<(), Rejection> {
    for (operation, nested) in &path.operations {
        if let Some(nested) = nested {
            check_puts(write, leases, nested, deleted_from)?;
        }
        match &operation.request {
            Some(Request::RequestPut(put)) => {
                check_key(write, put)?;
                let needs_existing_key = put.ignore_value || put.ignore_lease;
                if needs_existing_key && deleted_from.is_some_and(|from| *from <= put.key) {
                    return Err(Rejection::KeyNotFound);
                }
                check_lease(leases, put)?;
            }
            Some(Request::RequestDeleteRange(delete)) if *delete.range_end == [0] => {
                *deleted_from = Some(deleted_from.map_or(&delete.key, |from| from.min(&delete.key)));
            }
            _ => {}
        }
    }
    Ok(())
}

fn execute(
    write: &mut TxnWrite<'_>,
    tables: &mut Tables,
    path: &TxnPath<'_>,
    (ranges, caller): (&mut UnreadRanges, Caller),
) -> Result<pb::TxnResponse, Failure> {
    let mut responses = Vec::with_capacity(path.operations.len());
    for (operation, nested) in &path.operations {
        let response = match &operation.request {
            Some(Request::RequestRange(_)) if caller == Caller::Absent => {
                write.count_range();
                None
            }
            Some(Request::RequestRange(request)) => {
                if request.keys_only && keys_only_has_leases(tables.members.now().mixed()) {
                    ranges.include_leases();
                }
                Some(Response::ResponseRange(ranges.add(write, request)?))
            }
            Some(Request::RequestPut(request)) => {
                Some(Response::ResponsePut(put(write, &mut tables.leases, request.clone(), caller)?))
            }
            Some(Request::RequestDeleteRange(request)) => {
                Some(Response::ResponseDeleteRange(delete_range(write, &mut tables.leases, request, caller)?))
            }
            Some(Request::RequestTxn(_)) => match nested {
                Some(nested) => {
                    Some(Response::ResponseTxn(execute(write, tables, nested, (ranges, caller))?))
                }
                None => None,
            },
            None => None,
        };
        responses.push(pb::ResponseOp { response });
    }
    // The caller adds the revision to the outer header. As in etcd, the header of a nested transaction stays empty.
    let header = Some(pb::ResponseHeader::default());
    Ok(pb::TxnResponse { header, succeeded: path.succeeded, responses })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message;

    use super::*;
    use crate::base::ids::{LogIndex, LogPosition, Term};
    use crate::state::ReplicatedState;
    use crate::state::command::{Batch, Kind};
    use crate::storage::MemoryStore;

    /// Applies one transaction per list of operations, with no client waiting, and returns the outcomes.
    fn outcomes(txns: Vec<Vec<Request>>) -> Vec<Result<Outcome, Rejection>> {
        let (state, _) = ReplicatedState::recover(Arc::new(MemoryStore::new())).expect("the store is empty");
        let commands = txns.into_iter().map(|operations| {
            let success =
                operations.into_iter().map(|operation| pb::RequestOp { request: Some(operation) }).collect();
            Kind::Txn(pb::TxnRequest { success, ..Default::default() }).into()
        });
        let entry = Batch { commands: commands.collect(), ..Batch::default() }.encode_to_vec().into();
        let (position, mut outcomes) = (LogPosition { index: LogIndex(1), term: Term(1) }, Vec::new());
        Applier::new(state, LogPosition::default())
            .apply_without_caller(position, &entry, &mut outcomes)
            .expect("the entry is valid");
        outcomes
    }

    #[test]
    fn ranges_without_a_caller_are_checked_but_not_read() {
        let (key, value) = (Bytes::from("key"), Bytes::from(vec![0; 1000]));
        let put = Request::RequestPut(pb::PutRequest {
            key: key.clone(),
            value,
            prev_kv: true,
            ..Default::default()
        });
        let range = |revision| {
            Request::RequestRange(pb::RangeRequest { key: key.clone(), revision, ..Default::default() })
        };
        let delete = pb::DeleteRangeRequest { key: key.clone(), prev_kv: true, ..Default::default() };
        let mut outcomes = outcomes(vec![
            vec![put.clone(), range(0)],
            vec![put.clone()],
            vec![Request::RequestDeleteRange(delete)],
            vec![put, range(99)],
        ]);
        assert_eq!(outcomes.pop(), Some(Err(Rejection::FutureRevision)));
        let is_short =
            |outcome: &_| matches!(outcome, Ok(Outcome::Txn(response)) if response.encoded_len() < 100);
        assert!(outcomes.len() == 3 && outcomes.iter().all(is_short), "{outcomes:?}");
    }
}
