//! Estimates the time and the memory of a read from the index, before the read begins.

use super::range::is_plain;
use super::read::Snapshot;
use crate::wire::etcdserverpb::range_request::SortTarget;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{Compare, RangeRequest, TxnRequest};

/// The memory of a selected key: as a location, as a row, and as a pair without a value.
const LOCATION_BYTES: usize = 32;
const ROW_BYTES: usize = 96;
const PAIR_BYTES: usize = 256;

/// The cost of some ranges, without the pairs of their answer.
#[derive(Default)]
pub(crate) struct ReadCost {
    /// The keys that are examined.
    pub keys: u64,
    /// The memory for selecting them.
    pub bytes: usize,
    /// Whole values are read for their leases, so even a few keys may take long.
    pub reads_leases: bool,
    /// Ranges that load their pairs to sort them.
    sorts: Vec<(Snapshot, RangeRequest)>,
}

impl ReadCost {
    pub fn for_range(snapshot: &Snapshot, request: &RangeRequest) -> Self {
        let mut cost = Self::default();
        cost.add_range(snapshot, request);
        cost
    }

    /// The cost of a read-only transaction, with both branches.
    pub fn for_txn(snapshot: &Snapshot, request: &TxnRequest) -> Self {
        let mut cost = Self::default();
        // A compare frees its rows before the next one begins.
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

    /// For a cost that has all its ranges. One value costs no more than any other get.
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
        self.bytes += keys as usize * bytes_per_key;
    }

    /// Whether `count_sorts` must be called before `bytes` is right.
    pub fn has_sorts(&self) -> bool {
        !self.sorts.is_empty()
    }

    /// Adds the pairs of the largest sort by value. This examines all its keys.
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
