//! The naive model's transactions. Compares see the state before the transaction, and all validation happens before the
//! first change.

use bytes::Bytes;

use super::{Map, NaiveModel, PendingRevision, Row, header, in_range};
use crate::state::command::Rejection;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;

/// Returns whether any branch contains a put, including branches that will not run.
pub fn contains_put(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => contains_put(nested),
        _ => false,
    })
}

fn branch<'a>(map: &Map, request: &'a pb::TxnRequest) -> (bool, &'a [pb::RequestOp]) {
    let succeeded = request.compare.iter().all(|compare| compare_succeeds(map, compare));
    (succeeded, if succeeded { &request.success } else { &request.failure })
}

fn compare_succeeds(map: &Map, compare: &pb::Compare) -> bool {
    let rows: Vec<&Row> = map
        .iter()
        .filter(|(key, _)| in_range(key, &compare.key, &compare.range_end))
        .map(|(_, row)| row)
        .collect();
    if rows.is_empty() {
        let missing = Row { value: Bytes::new(), created: 0, modified: 0, version: 0, lease: 0 };
        return compare.target() != CompareTarget::Value && row_matches(compare, &missing);
    }
    rows.into_iter().all(|row| row_matches(compare, row))
}

fn row_matches(compare: &pb::Compare, row: &Row) -> bool {
    let union = compare.target_union.clone();
    let number = |found: i64, given: Option<i64>| found.cmp(&given.unwrap_or(0));
    let order = match compare.target() {
        CompareTarget::Value => {
            let given = if let Some(TargetUnion::Value(value)) = union { value } else { Bytes::new() };
            row.value.cmp(&given)
        }
        CompareTarget::Version => {
            number(row.version, if let Some(TargetUnion::Version(n)) = union { Some(n) } else { None })
        }
        CompareTarget::Create => {
            number(row.created, if let Some(TargetUnion::CreateRevision(n)) = union { Some(n) } else { None })
        }
        CompareTarget::Mod => {
            number(row.modified, if let Some(TargetUnion::ModRevision(n)) = union { Some(n) } else { None })
        }
        CompareTarget::Lease => {
            number(row.lease, if let Some(TargetUnion::Lease(n)) = union { Some(n) } else { None })
        }
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}

impl NaiveModel {
    pub(super) fn txn(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Rejection> {
        self.check_puts(request, &mut Vec::new())?;
        self.check_ranges(request)?;
        let mut pending = PendingRevision::new(self.revision() + 1, self.now());
        let mut response = self.run(&mut pending, request);
        response.header = header(pending.revision());
        self.write(|written| *written = pending);
        Ok(response)
    }

    /// Validates the puts in the branch that will run. `deleted` collects the ranges that earlier operations delete,
    /// because a put cannot keep the value or the lease of a deleted key.
    fn check_puts<'a>(
        &self,
        request: &'a pb::TxnRequest,
        deleted: &mut Vec<&'a pb::DeleteRangeRequest>,
    ) -> Result<(), Rejection> {
        for op in branch(self.now(), request).1 {
            match &op.request {
                Some(Request::RequestPut(put)) => {
                    self.check_key(put)?;
                    let keeps = put.ignore_value || put.ignore_lease;
                    if keeps && deleted.iter().any(|range| in_range(&put.key, &range.key, &range.range_end)) {
                        return Err(Rejection::KeyNotFound);
                    }
                    self.check_lease(put)?;
                }
                Some(Request::RequestTxn(nested)) => self.check_puts(nested, deleted)?,
                Some(Request::RequestDeleteRange(range)) => deleted.push(range),
                _ => {}
            }
        }
        Ok(())
    }

    fn check_ranges(&self, request: &pb::TxnRequest) -> Result<(), Rejection> {
        for op in branch(self.now(), request).1 {
            match &op.request {
                Some(Request::RequestRange(range)) if range.revision > self.revision() => {
                    return Err(Rejection::FutureRevision);
                }
                Some(Request::RequestRange(range))
                    if range.revision != 0 && range.revision < self.compacted =>
                {
                    return Err(Rejection::Compacted);
                }
                Some(Request::RequestTxn(nested)) => self.check_ranges(nested)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Runs the branch that the compares select. Even nested compares see the state before the outermost transaction.
    fn run(&self, pending: &mut PendingRevision, request: &pb::TxnRequest) -> pb::TxnResponse {
        let (succeeded, ops) = branch(self.now(), request);
        let mut responses = Vec::new();
        for op in ops {
            let response = match op.request.as_ref().expect("random operations always have a request") {
                Request::RequestPut(put) => Response::ResponsePut(pending.put(put)),
                Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(pending.delete(delete)),
                Request::RequestTxn(nested) => Response::ResponseTxn(self.run(pending, nested)),
                Request::RequestRange(range) => {
                    let map = if range.revision > 0 { self.at(range.revision) } else { &pending.map };
                    let found = super::reads::range_in(map, range);
                    Response::ResponseRange(pb::RangeResponse {
                        header: header(pending.revision()),
                        kvs: found.pairs,
                        more: found.more,
                        count: found.count,
                    })
                }
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        pb::TxnResponse { header: header(0), succeeded, responses }
    }
}
