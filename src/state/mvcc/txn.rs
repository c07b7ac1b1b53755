//! The read side of a transaction: choosing its branches from the compares, and checking the ranges in them. Read-only
//! transactions and those that `apply` executes share this code.

use super::compare::CompareEvaluator;
use super::{Error, RangeResult, Readable};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;

/// The branch that a transaction takes, with the branches of its nested transactions. All compares are evaluated
/// against the state before the transaction.
pub struct TxnPath<'a> {
    pub succeeded: bool,
    pub operations: Vec<(&'a pb::RequestOp, Option<TxnPath<'a>>)>,
}

impl<'a> TxnPath<'a> {
    /// # Errors
    /// A storage error.
    pub fn choose(state: &impl Readable, request: &'a pb::TxnRequest) -> Result<Self, Error> {
        Self::choose_with(&mut CompareEvaluator::new(request), state, request)
    }

    fn choose_with(
        evaluator: &mut CompareEvaluator<'a>,
        state: &impl Readable,
        request: &'a pb::TxnRequest,
    ) -> Result<Self, Error> {
        let succeeded = evaluator.all_hold(state, &request.compare)?;
        let branch = if succeeded { &request.success } else { &request.failure };
        let mut operations = Vec::with_capacity(branch.len());
        for operation in branch {
            let nested = match &operation.request {
                Some(Request::RequestTxn(nested)) => Some(Self::choose_with(evaluator, state, nested)?),
                _ => None,
            };
            operations.push((operation, nested));
        }
        Ok(Self { succeeded, operations })
    }

    /// Checks that every range in the chosen branches requests a revision that is available before the transaction.
    ///
    /// # Errors
    /// `FutureRevision`, `Compacted`.
    pub fn check_ranges(&self, state: &impl Readable) -> Result<(), Error> {
        for (operation, nested) in &self.operations {
            if let Some(nested) = nested {
                nested.check_ranges(state)?;
            }
            let Some(Request::RequestRange(range)) = &operation.request else {
                continue;
            };
            if range.revision > state.revision().0 {
                return Err(Error::FutureRevision);
            }
            if range.revision != 0 && range.revision < state.compacted().0 {
                return Err(Error::Compacted);
            }
        }
        Ok(())
    }
}

/// Converts a result into the response to a range inside a transaction. As in etcd, its header has only the revision.
pub(super) fn response_of(RangeResult { revision, count, more, pairs }: RangeResult) -> pb::RangeResponse {
    let header = Some(pb::ResponseHeader { revision: revision.0, ..pb::ResponseHeader::default() });
    pb::RangeResponse { header, kvs: pairs, more, count }
}
