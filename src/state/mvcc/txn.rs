//! The reads of a transaction: the path through its compares, and the ranges on that path. Read-only
//! transactions and those that are being applied share this code.

use super::compare::CompareEvaluator;
use super::{Error, RangeResult, Readable};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;

/// The chosen branch, with the branches of its nested transactions. All are chosen on the state before the
/// transaction.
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

    /// Checks that the state before the transaction can answer all ranges on the path.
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

/// The whole response to a range inside a transaction.
///
/// # Errors
/// `FutureRevision`, `Compacted`, a storage error.
pub fn range_response(state: &impl Readable, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
    state.range(request).map(response_of)
}

/// As in etcd, the header has only the revision.
pub(super) fn response_of(RangeResult { revision, count, more, pairs }: RangeResult) -> pb::RangeResponse {
    let header = Some(pb::ResponseHeader { revision: revision.0, ..pb::ResponseHeader::default() });
    pb::RangeResponse { header, kvs: pairs, more, count }
}
