//! Defers the large ranges of a write transaction. `apply` reads only small ranges, because all writes wait for it. For
//! a larger range, it saves the index as of that operation, and the caller's thread reads the pairs later.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::range_output::TxnGaps;
use super::read::Snapshot;
use super::source::Source;
use super::transfer::CompactionPin;
use super::txn::response_of;
use super::{Error, MayLoad, RangeOutput, RangeResult, ReadCost, TxnWrite};
use crate::wire::Reply;
use crate::wire::etcdserverpb::range_request::SortTarget;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::{RangeRequest, RangeResponse, TxnResponse};

/// The maximum number of keys and bytes that `apply` reads for all ranges of one transaction.
const MAX_READ_KEYS: u64 = 256;
const MAX_READ_BYTES: usize = 256 << 10;
/// How long the pairs of deferred ranges are protected from compaction before the caller starts reading them.
const PIN_TIME: Duration = Duration::from_secs(600);

/// Tracks the ranges of one write transaction in response order, and holds those that `apply` left for the caller to
/// read.
#[derive(Clone, Default)]
pub struct UnreadRanges {
    /// The deferred ranges, each with its position among all ranges of the transaction.
    unread: Vec<(usize, Snapshot, RangeRequest)>,
    range_count: usize,
    /// The combined size of the transaction's ranges so far. Once it exceeds a limit, `apply` leaves all later ranges
    /// for the caller to read.
    read_keys: u64,
    read_bytes: usize,
    /// Whether `keys_only` ranges return the lease of each key.
    includes_leases: bool,
    pin: Option<Arc<CompactionPin>>,
}

impl UnreadRanges {
    /// Makes subsequent `keys_only` ranges return the lease of each key.
    pub(crate) fn include_leases(&mut self) {
        self.includes_leases = true;
    }

    /// Returns the response to a small range. A large range is deferred and gets an empty placeholder, which is
    /// replaced when the transaction's response is encoded.
    pub(crate) fn add(
        &mut self,
        write: &TxnWrite<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let number = self.range_count;
        self.range_count += 1;
        let source = write.source_for_range();
        // Always defer a range that needs leases, because they are stored with the values, which may be large.
        if !(request.keys_only && self.includes_leases)
            && let Some(result) = self.read_if_small(&source, request)?
        {
            return Ok(response_of(result));
        }
        let snapshot = write.snapshot();
        // Reading the clock does not make `apply` nondeterministic. It only limits how long this member retains
        // compacted pairs.
        self.pin.get_or_insert_with(|| Arc::new(snapshot.pin_unchecked(Instant::now() + PIN_TIME)));
        self.unread.push((number, snapshot, request.clone()));
        Ok(RangeResponse::default())
    }

    fn read_if_small(
        &mut self,
        source: &Source<'_>,
        request: &RangeRequest,
    ) -> Result<Option<RangeResult>, Error> {
        // A sort by value reads all pairs of the range, whatever its limit.
        let unlimited = (request.sort_target() == SortTarget::Value).then(|| {
            let RangeRequest { key, range_end, revision, .. } = request.clone();
            RangeRequest { key, range_end, revision, ..RangeRequest::default() }
        });
        let read = unlimited.as_ref().unwrap_or(request);
        self.read_keys += source.estimate(read);
        if self.read_keys > MAX_READ_KEYS {
            return Ok(None);
        }
        let selection = source.find(read)?;
        self.read_bytes = self.read_bytes.saturating_add(selection.bytes());
        if self.read_bytes > MAX_READ_BYTES {
            return Ok(None);
        }
        if unlimited.is_some() { source.range(request) } else { source.load(selection) }.map(Some)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }

    pub(crate) fn cost(&self) -> ReadCost {
        let mut cost = ReadCost::default();
        self.unread.iter().for_each(|(_, snapshot, request)| cost.add_range(snapshot, request));
        cost.with_leases(self.includes_leases)
    }

    /// Reads the deferred ranges into `response` and encodes it. The transaction's changes must already be published.
    ///
    /// # Errors
    /// `TooLong`, a storage error.
    pub(crate) fn respond(
        &self,
        mut response: TxnResponse,
        may_load: MayLoad<'_>,
    ) -> Result<RangeOutput, Error> {
        let (mut gaps, mut unread) = (TxnGaps::default(), self.unread.iter().peekable());
        for (number, range) in ranges_of(&mut response).into_iter().enumerate() {
            match unread.next_if(|(position, ..)| *position == number) {
                Some((_, snapshot, request)) => {
                    *range = gaps.select(snapshot, request)?;
                    if request.keys_only && self.includes_leases {
                        snapshot.add_leases(&mut range.kvs)?;
                    }
                }
                None => gaps.skip(),
            }
        }
        match self.unread.first() {
            // The snapshot of any deferred range will do: all read the same store, and `self.pin` has kept compactions
            // from removing their pairs.
            Some((_, snapshot, _)) => {
                gaps.encode(response, snapshot, may_load, |until| Ok(snapshot.pin_unchecked(until)))
            }
            None => Ok(RangeOutput::Complete(Reply::txn(response)?)),
        }
    }
}

/// Returns the responses to all ranges in order, including those of nested transactions.
fn ranges_of(txn: &mut TxnResponse) -> Vec<&mut RangeResponse> {
    let ranges = txn.responses.iter_mut().flat_map(|operation| match &mut operation.response {
        Some(Response::ResponseRange(range)) => vec![range],
        Some(Response::ResponseTxn(nested)) => ranges_of(nested),
        _ => Vec::new(),
    });
    ranges.collect()
}

impl fmt::Debug for UnreadRanges {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.unread.iter().map(|(_, _, request)| request)).finish()
    }
}

/// Treats values as equal only if they are clones or both have no deferred ranges, because indexes are too large to
/// compare.
impl PartialEq for UnreadRanges {
    fn eq(&self, other: &Self) -> bool {
        self.pin.as_ref().map(Arc::as_ptr) == other.pin.as_ref().map(Arc::as_ptr)
    }
}
