//! The ranges of a transaction that writes. `apply` reads only small ones, because all writes wait for it. For a larger
//! range it keeps the index as it was at that operation. The caller's thread reads the pairs later.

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

/// The most keys and bytes that `apply` reads for all ranges of a transaction.
const MAX_READ_KEYS: u64 = 256;
const MAX_READ_BYTES: usize = 256 << 10;
/// The longest time for which compactions wait until the caller begins to read.
const PIN_TIME: Duration = Duration::from_secs(600);

/// The ranges of one transaction, in the order of its response.
#[derive(Clone, Default)]
pub struct UnreadRanges {
    /// The unread ones, each with its number among all ranges.
    unread: Vec<(usize, Snapshot, RangeRequest)>,
    range_count: usize,
    /// The size of the ranges so far. Once one is too large, all later ones stay unread.
    read_keys: u64,
    read_bytes: usize,
    /// Ranges with `keys_only` have the leases of their keys.
    includes_leases: bool,
    pin: Option<Arc<CompactionPin>>,
}

impl UnreadRanges {
    /// From now on, ranges with `keys_only` have the leases of their keys.
    pub(crate) fn include_leases(&mut self) {
        self.includes_leases = true;
    }

    /// Returns the response to a small range. For another one it returns an empty response, which `answer` replaces.
    pub(crate) fn add(
        &mut self,
        write: &TxnWrite<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let number = self.range_count;
        self.range_count += 1;
        let source = write.source_for_range();
        // The leases are read with the values, which may be large.
        if !(request.keys_only && self.includes_leases)
            && let Some(result) = self.read_if_small(&source, request)?
        {
            return Ok(response_of(result));
        }
        let snapshot = write.snapshot();
        // The clock only limits how long this member keeps compacted pairs. The state does not depend on it.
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

    /// Completes and encodes the response of the transaction. Its changes must be published.
    ///
    /// # Errors
    /// `TooLong`, a storage error.
    pub fn answer(&self, response: TxnResponse) -> Result<RangeOutput, Error> {
        self.respond_within(response, &mut |_| true)
    }

    pub(crate) fn cost(&self) -> ReadCost {
        let mut cost = ReadCost::default();
        self.unread.iter().for_each(|(_, snapshot, request)| cost.add_range(snapshot, request));
        cost.with_leases(self.includes_leases)
    }

    pub(crate) fn respond_within(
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
            // All snapshots read the same store, and `self.pin` has kept their pairs in it.
            Some((_, snapshot, _)) => {
                gaps.encode(response, snapshot, may_load, |until| Ok(snapshot.pin_unchecked(until)))
            }
            None => Ok(RangeOutput::Complete(Reply::txn(response)?)),
        }
    }
}

/// The responses to all ranges, in order, with those of nested transactions.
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

/// Only copies are equal, because indexes are too large to compare.
impl PartialEq for UnreadRanges {
    fn eq(&self, other: &Self) -> bool {
        self.pin.as_ref().map(Arc::as_ptr) == other.pin.as_ref().map(Arc::as_ptr)
    }
}
