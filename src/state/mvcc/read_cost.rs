//! Estimates the time and the memory of a read from the index, before the read begins.

use super::range::{is_plain, max_held_rows};
use super::read::Snapshot;
use crate::wire::etcdserverpb::range_request::SortTarget;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{Compare, RangeRequest, TxnRequest};

/// The estimated memory per selected key, when it is held as a location, as an index row, or as a pair without a value.
const LOCATION_BYTES: usize = 32;
pub(super) const ROW_BYTES: usize = 96;
const PAIR_BYTES: usize = 256;

/// The estimated cost of one or more ranges, excluding the memory for the pairs in the response.
#[derive(Default)]
pub(crate) struct ReadCost {
    /// The number of keys that the ranges examine.
    pub keys: u64,
    /// The memory needed to select the keys.
    pub bytes: usize,
    /// Whether stored pairs must be read to get their leases, in which case even a few keys may be slow.
    pub reads_leases: bool,
    /// The ranges that sort by value, and therefore hold values in memory.
    sorts: Vec<(Snapshot, RangeRequest)>,
}

impl ReadCost {
    pub fn for_range(snapshot: &Snapshot, request: &RangeRequest) -> Self {
        let mut cost = Self::default();
        cost.add_range(snapshot, request);
        cost
    }

    /// Estimates the cost of a read-only transaction, counting both branches.
    pub fn for_txn(snapshot: &Snapshot, request: &TxnRequest) -> Self {
        let mut cost = Self::default();
        // A compare frees its memory before the next one starts, so only the largest counts.
        for keys in request.compare.iter().map(|compare| snapshot.estimate_compare(compare)) {
            cost.keys += keys;
            cost.bytes = cost.bytes.max(keys as usize * ROW_BYTES);
        }
        for operation in request.success.iter().chain(&request.failure) {
            if let Some(Request::RequestRange(range)) = &operation.request {
                cost.add_range(snapshot, range);
            }
        }
        cost
    }

    /// Records whether the ranges read leases. Call it after adding all ranges. It has no effect for a single key,
    /// which costs no more than any other get.
    pub fn with_leases(self, reads_leases: bool) -> Self {
        Self { reads_leases: reads_leases && self.keys > 1, ..self }
    }

    pub(super) fn add_range(&mut self, snapshot: &Snapshot, request: &RangeRequest) {
        let keys = snapshot.estimate(request);
        self.keys += keys;
        if request.count_only {
            return;
        }
        let sorts_values = request.sort_target() == SortTarget::Value;
        if sorts_values {
            self.sorts.push((snapshot.clone(), request.clone()));
        }
        let bytes_per_key = match is_plain(request) {
            true => LOCATION_BYTES,
            false if sorts_values || request.keys_only => PAIR_BYTES,
            false => ROW_BYTES,
        };
        self.bytes += (keys as usize).min(max_held_rows(request)) * bytes_per_key;
    }

    /// Checks whether a range sorts by value. If so, the memory estimate is too low until `count_sorts` is called.
    pub fn has_sorts(&self) -> bool {
        !self.sorts.is_empty()
    }

    /// Adds the memory for the keys and pairs of the largest sort by value. This examines every key of each such range.
    pub fn count_sorts(mut self) -> Self {
        let sorted = self.sorts.drain(..).map(|(snapshot, request)| snapshot.source().sorted_bytes(&request));
        self.bytes += sorted.max().unwrap_or(0);
        self
    }
}

impl Snapshot {
    /// Estimates how many keys a compare reads.
    pub(crate) fn estimate_compare(&self, compare: &Compare) -> u64 {
        let (key, range_end) = (compare.key.clone(), compare.range_end.clone());
        self.estimate(&RangeRequest { key, range_end, ..RangeRequest::default() })
    }
}
