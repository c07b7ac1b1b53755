//! Decides in which direction a range request scans the index and where the scan stops, and runs that scan.

use std::ops::ControlFlow;

use super::super::history::Version;
use super::super::source::Source;
use super::super::tree::{Direction, Entry};
use super::{KeyRange, Row};
use crate::base::ids::Revision;
use crate::wire::etcdserverpb::RangeRequest;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};

/// A list of selected keys that reaches this length is allocated at its final size, because a growing vector needs up
/// to three times its final memory.
const MANY_ROWS: usize = 4096;

impl Source<'_> {
    /// Passes the keys that satisfy the filters of `request` to `select`, until the request needs no more. Returns the
    /// number of keys in the range that exist at `at`, or `None` if the scan stopped early.
    pub(super) fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        request: &RangeRequest,
        mut select: impl FnMut(Entry<'a>, Version),
    ) -> Option<usize> {
        let (mut existing, mut needed, is_filtered) = (0, max_selected(request), has_filters(request));
        let flow = self.visit_existing(range, at, direction(request), |entry, version| {
            existing += 1;
            if !is_filtered || satisfies_filters(request, &version) {
                select(entry, version);
                needed -= 1;
            }
            if needed == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        flow.is_continue().then_some(existing)
    }

    /// Returns the first `limit` keys in the range that exist at `at`, in order.
    pub fn rows<'a>(&'a self, range: &'a KeyRange, at: Revision, limit: usize) -> Vec<Row<'a>> {
        let mut rows = Vec::new();
        if limit > 0 {
            let _stopped = self.visit_existing(range, at, Direction::Ascending, |entry, version| {
                self.reserve(&mut rows, range, limit);
                rows.push((entry.key(), version));
                if rows.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
        }
        rows
    }

    /// Once `rows` is long, allocates space for all keys of the range, but for no more than `at_most`.
    #[inline]
    pub(super) fn reserve<T>(&self, rows: &mut Vec<T>, range: &KeyRange, at_most: usize) {
        if rows.len() == MANY_ROWS
            && let KeyRange::Span(from, to) = range
        {
            let live = usize::try_from(self.view.tree.count_live(from, to.as_deref())).unwrap_or(0);
            rows.reserve_exact(live.min(at_most).saturating_sub(MANY_ROWS));
        }
    }

    /// Calls `visit` for each key in the range that exists at `at`, until it breaks.
    fn visit_existing<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        direction: Direction,
        mut visit: impl FnMut(Entry<'a>, Version) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let (tree, steps) = (&self.view.tree, self.options.steps());
        let visit_entry = |entry: Entry<'a>| {
            steps.step();
            match entry.history().at(at) {
                Some(version) if !version.is_tombstone() => visit(entry, version),
                _ => ControlFlow::Continue(()),
            }
        };
        match (range, direction) {
            (KeyRange::One(key), _) => tree.entry(key).map_or(ControlFlow::Continue(()), visit_entry),
            (KeyRange::Span(from, to), Direction::Ascending) => {
                tree.range(from, to.as_deref()).try_for_each(visit_entry)
            }
            (KeyRange::Span(from, to), Direction::Descending) => {
                tree.descending(from, to.as_deref()).try_for_each(visit_entry)
            }
        }
    }
}

/// Returns the direction in which a request scans the index.
pub(super) fn direction(request: &RangeRequest) -> Direction {
    match (request.sort_target(), request.sort_order()) {
        (SortTarget::Key, SortOrder::Descend) => Direction::Descending,
        _ => Direction::Ascending,
    }
}

/// Returns the maximum number of pairs in the response plus one, because the extra key determines `more`. Returns
/// `usize::MAX` if the request has no limit.
pub(super) fn wanted_rows(request: &RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        Ok(limit @ 1..) => limit.saturating_add(1),
        _ => usize::MAX,
    }
}

/// Returns the number of selected keys after which the scan stops. A sort by anything but the key needs all keys. As in
/// etcd, however, a request with neither a sort order nor filters sorts only the first keys of its range.
pub(super) fn max_selected(request: &RangeRequest) -> usize {
    let sorts_first_keys = request.sort_order() == SortOrder::None && !has_filters(request);
    if request.sort_target() == SortTarget::Key || sorts_first_keys {
        wanted_rows(request)
    } else {
        usize::MAX
    }
}

/// Returns an upper bound for the number of existing keys that the scan visits. Filters may reject any number of them.
pub(super) fn max_visited(request: &RangeRequest) -> usize {
    if has_filters(request) { usize::MAX } else { max_selected(request) }
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

#[inline]
fn satisfies_filters(request: &RangeRequest, version: &Version) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(version.modified().main.0, request.min_mod_revision, request.max_mod_revision)
        && within(version.created.0, request.min_create_revision, request.max_create_revision)
}
