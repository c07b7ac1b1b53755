//! Sorts a range by version, revision or value. With a limit, only the rows that can still be in the response are
//! kept, so the time is linear in the number of keys, and only a few values are in memory at once.

use std::cmp::Ordering;

use bytes::Bytes;

use super::super::Error;
use super::super::history::Version;
use super::super::read::LOOKUP_BATCH;
use super::super::read_cost::ROW_BYTES;
use super::super::source::Source;
use super::scan::wanted_rows;
use super::{KeyRange, Row};
use crate::base::ids::Revision;
use crate::base::yielding::YieldCounter;
use crate::wire::etcdserverpb::RangeRequest;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};

/// A sort by version or revision collects at least this many rows before it drops those beyond the limit. Keys are
/// often written in order, and one long ordered run sorts faster than many short ones.
const MIN_HELD_ROWS: usize = 256;
/// A sort by value loads pairs in batches of this size, plus at most one pair.
const BATCH_BYTES: usize = 256 << 10;

/// Collects the first `wanted` rows in `order` from any number of rows. Equal rows stay in the order of their arrival.
struct FirstRows<T, F> {
    rows: Vec<T>,
    order: F,
    wanted: usize,
    /// When `rows` reaches this length, it is sorted and truncated to `wanted`.
    max_held: usize,
    /// Whether `rows` was truncated. Its first `wanted` rows are then sorted.
    is_truncated: bool,
    steps: YieldCounter,
}

impl<T, F: Fn(&T, &T) -> Ordering> FirstRows<T, F> {
    fn new(request: &RangeRequest, steps: YieldCounter, order: F) -> Self {
        let (wanted, max_held) = (wanted_rows(request), max_held_rows(request));
        Self { rows: Vec::new(), order, wanted, max_held, is_truncated: false, steps }
    }

    /// Checks whether `row` may be among the wanted rows, and must therefore be passed to `push`.
    fn accepts(&self, row: &T) -> bool {
        !self.is_truncated || (self.order)(row, &self.rows[self.wanted - 1]).is_lt()
    }

    fn push(&mut self, row: T) {
        self.rows.push(row);
        if self.rows.len() == self.max_held {
            self.sort_and_truncate();
            self.is_truncated = true;
        }
    }

    fn into_sorted(mut self) -> Vec<T> {
        self.sort_and_truncate();
        self.rows
    }

    fn sort_and_truncate(&mut self) {
        self.rows.sort_by(|left, right| {
            self.steps.step();
            (self.order)(left, right)
        });
        self.rows.truncate(self.wanted);
    }
}

/// Returns the maximum number of rows that a request holds at once, or for a sort by value, the number of values.
pub(in super::super) fn max_held_rows(request: &RangeRequest) -> usize {
    let wanted = wanted_rows(request);
    match request.sort_target() {
        SortTarget::Key => wanted,
        SortTarget::Value => wanted.saturating_mul(2),
        SortTarget::Version | SortTarget::Create | SortTarget::Mod => {
            wanted.saturating_mul(2).max(MIN_HELD_ROWS)
        }
    }
}

impl Source<'_> {
    /// Returns the first rows in the order of `rank`, with the result of `scan`. Equal rows stay in key order.
    pub(super) fn first_by_rank<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        request: &RangeRequest,
        rank: impl Fn(&Version) -> i64,
    ) -> (Vec<Row<'a>>, Option<usize>) {
        let sort_order = request.sort_order();
        let order =
            |left: &Row<'a>, right: &Row<'a>| directed(rank(&left.1).cmp(&rank(&right.1)), sort_order);
        let mut first = FirstRows::new(request, self.options.steps(), order);
        let existing = self.scan(range, at, request, |entry, version| {
            let row = (entry.key(), version);
            if first.accepts(&row) {
                self.reserve(&mut first.rows, range, first.max_held);
                first.push(row);
            }
        });
        (first.into_sorted(), existing)
    }

    /// Returns the first of `rows` in the order of their values. Rows with equal values are in key order.
    pub(super) fn first_by_value<'a>(
        &self,
        mut rows: Vec<Row<'a>>,
        request: &RangeRequest,
    ) -> Result<Vec<Row<'a>>, Error> {
        let (steps, sort_order) = (self.options.steps(), request.sort_order());
        // Sort into store order, so that each block is loaded only once.
        rows.sort_unstable_by(|left, right| {
            steps.step();
            left.1.location.cmp(&right.1.location)
        });
        let order = |(left, left_row): &(Bytes, Row<'a>), (right, right_row): &(Bytes, Row<'a>)| {
            directed(left.cmp(right), sort_order).then_with(|| left_row.0.cmp(right_row.0))
        };
        let mut first = FirstRows::new(request, self.options.steps(), order);
        first.rows.reserve_exact(rows.len().min(first.max_held));
        for batch in batches(&rows) {
            for (pair, row) in self.decoded(batch)?.into_iter().zip(batch) {
                steps.step();
                let loaded = (pair.value, *row);
                if first.accepts(&loaded) {
                    // Copy the value, which would otherwise keep its whole batch in memory.
                    first.push((Bytes::copy_from_slice(&loaded.0), *row));
                }
            }
        }
        drop(rows);
        Ok(first.into_sorted().into_iter().map(|(_, row)| row).collect())
    }

    /// Returns the maximum size of the pairs that sorting this range by value holds at once, plus that of the keys that it
    /// lists beyond its limit. Returns 0 if the revision is unavailable.
    pub fn sorted_bytes(&self, request: &RangeRequest) -> usize {
        let Ok(at) = self.resolve(request.revision) else { return 0 };
        let (mut rows, mut total, mut largest) = (0_usize, 0_usize, 0_usize);
        self.scan(&KeyRange::new(&request.key, &request.range_end), at, request, |_, version| {
            rows += 1;
            total += version.location.length();
            largest = largest.max(version.location.length());
        });
        let held = max_held_rows(request);
        let pairs = total.min(largest.saturating_mul(held)) + total.min(BATCH_BYTES + largest);
        pairs + rows.saturating_sub(held) * ROW_BYTES
    }
}

/// Splits rows into the batches whose pairs are loaded together. A pair of unknown length is large, and ends its batch.
fn batches<'r, 'a>(mut rest: &'r [Row<'a>]) -> impl Iterator<Item = &'r [Row<'a>]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |(_, version): &&Row<'_>| {
            let fits = bytes < BATCH_BYTES;
            bytes += if version.location.has_length() { version.location.length() } else { BATCH_BYTES };
            fits
        };
        let length = rest.iter().take(LOOKUP_BATCH).take_while(fits).count();
        rest.split_off(..length).filter(|batch| !batch.is_empty())
    })
}

/// Reverses `order` for a descending sort. As in etcd, a sort target without a sort order is ascending.
fn directed(order: Ordering, sort_order: SortOrder) -> Ordering {
    if sort_order == SortOrder::Descend { order.reverse() } else { order }
}
