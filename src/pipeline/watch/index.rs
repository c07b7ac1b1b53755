//! An index that finds the watchers of a key. It looks up single keys in a hash map, and ranges in interval trees over
//! the distinct ranges (*spans*). A lookup does not visit all watchers, and adding a watcher does not rebuild all
//! trees.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

use super::watcher::WatcherId;
use crate::base::capacity::shrink_if_sparse;
use crate::state::mvcc::KeyRange;

type Span = (Bytes, Option<Bytes>);

#[derive(Default)]
pub(super) struct WatcherIndex {
    keys: HashMap<Bytes, BTreeSet<WatcherId>>,
    /// The watchers of each distinct key range. Every span is either in `new_spans` or in exactly one tree. Trees are
    /// immutable, so a span remains after its last watcher is removed. All trees are rebuilt once most spans are
    /// unused.
    spans: BTreeMap<Span, BTreeSet<WatcherId>>,
    unused_spans: usize,
    /// Spans that are not in a tree yet. The next lookup builds a tree from them.
    new_spans: Vec<Span>,
    /// Each tree is less than half the size of the previous one, so a lookup visits few trees, and a new span usually
    /// rebuilds only small ones.
    trees: Vec<IntervalTree>,
}

impl WatcherIndex {
    #[cfg(test)]
    pub fn key_capacity(&self) -> usize {
        self.keys.capacity()
    }

    pub fn insert(&mut self, range: &KeyRange, watcher: WatcherId) {
        let watchers = match range {
            KeyRange::One(key) => self.keys.entry(key.clone()).or_default(),
            KeyRange::Span(from, to) => match self.spans.entry((from.clone(), to.clone())) {
                Entry::Occupied(known) => {
                    self.unused_spans -= usize::from(known.get().is_empty());
                    known.into_mut()
                }
                Entry::Vacant(vacant) => {
                    self.new_spans.push(vacant.key().clone());
                    vacant.insert(BTreeSet::new())
                }
            },
        };
        watchers.insert(watcher);
    }

    /// Removes a watcher. Does nothing if the watcher is not in the index.
    pub fn remove(&mut self, range: &KeyRange, watcher: WatcherId) {
        let was_last = |watchers: &mut BTreeSet<WatcherId>| watchers.remove(&watcher) && watchers.is_empty();
        match range {
            KeyRange::One(key) => {
                if self.keys.get_mut(key).is_some_and(was_last) {
                    self.keys.remove(key);
                    shrink_if_sparse(&mut self.keys);
                }
            }
            KeyRange::Span(from, to) => {
                self.unused_spans +=
                    usize::from(self.spans.get_mut(&(from.clone(), to.clone())).is_some_and(was_last));
                if self.unused_spans > self.spans.len() / 2 {
                    self.spans.retain(|_, watchers| !watchers.is_empty());
                    (self.unused_spans, self.trees, self.new_spans) =
                        (0, Vec::new(), self.spans.keys().cloned().collect());
                }
            }
        }
    }

    /// Visits every watcher whose range contains `key`.
    pub fn matching(&mut self, key: &[u8], mut visit: impl FnMut(WatcherId)) {
        for watcher in self.keys.get(key).into_iter().flatten() {
            visit(*watcher);
        }
        if !self.new_spans.is_empty() {
            self.build_tree();
        }
        for tree in &self.trees {
            tree.containing(key, &mut |span| {
                for watcher in &self.spans[span] {
                    visit(*watcher);
                }
            });
        }
    }

    fn build_tree(&mut self) {
        let mut spans = std::mem::take(&mut self.new_spans);
        while let Some(smaller) = self.trees.pop_if(|last| last.spans.len() <= 2 * spans.len()) {
            spans.extend(smaller.spans);
        }
        // The stable sort is fast here, because it merges runs that are already sorted.
        spans.sort();
        self.trees.push(IntervalTree::new(spans));
    }
}

/// An implicit balanced tree over sorted key ranges. The middle element of each subslice is that subtree's root, and
/// `max_ends` holds the subtree's largest range end at the root's index.
struct IntervalTree {
    spans: Vec<Span>,
    max_ends: Vec<Option<Bytes>>,
}

impl IntervalTree {
    fn new(spans: Vec<Span>) -> Self {
        let mut tree = Self { max_ends: vec![Some(Bytes::new()); spans.len()], spans };
        tree.fill(0, tree.spans.len());
        tree
    }

    /// Computes `max_ends` for the subtree `low..high`, and returns its largest range end.
    fn fill(&mut self, low: usize, high: usize) -> Option<Bytes> {
        if low == high {
            return Some(Bytes::new());
        }
        let middle = low.midpoint(high);
        let left = self.fill(low, middle);
        let right = self.fill(middle + 1, high);
        let max = larger(larger(left, right), self.spans[middle].1.clone());
        self.max_ends[middle].clone_from(&max);
        max
    }

    fn containing(&self, key: &[u8], visit: &mut dyn FnMut(&Span)) {
        self.search(0, self.spans.len(), key, visit);
    }

    fn search(&self, low: usize, high: usize, key: &[u8], visit: &mut dyn FnMut(&Span)) {
        if low == high {
            return;
        }
        let middle = low.midpoint(high);
        if !is_before(key, self.max_ends[middle].as_ref()) {
            return;
        }
        self.search(low, middle, key, visit);
        let span = &self.spans[middle];
        if span.0.as_ref() <= key {
            if is_before(key, span.1.as_ref()) {
                visit(span);
            }
            self.search(middle + 1, high, key, visit);
        }
    }
}

/// Returns the larger of two range ends. `None` means unbounded, and so is the largest.
fn larger(left: Option<Bytes>, right: Option<Bytes>) -> Option<Bytes> {
    match (left, right) {
        (Some(left), Some(right)) => Some(left.max(right)),
        _ => None,
    }
}

fn is_before(key: &[u8], end: Option<&Bytes>) -> bool {
    end.is_none_or(|end| key < end.as_ref())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn contains(range: &KeyRange, key: &[u8]) -> bool {
        match range {
            KeyRange::One(one) => one == key,
            KeyRange::Span(from, to) => from.as_ref() <= key && is_before(key, to.as_ref()),
        }
    }

    fn ranges() -> impl Strategy<Value = Vec<(Vec<u8>, Vec<u8>)>> {
        let bytes = || proptest::collection::vec(0u8..4, 0..3);
        proptest::collection::vec((bytes(), bytes()), 0..40)
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn the_index_matches_a_full_scan(ranges in ranges(), removed in 0usize..40, key in proptest::collection::vec(0u8..4, 0..3)) {
            let mut index = WatcherIndex::default();
            let all: Vec<_> = ranges
                .iter()
                .map(|(from, to)| KeyRange::new(&from.clone().into(), &to.clone().into()))
                .enumerate()
                .map(|(number, range)| (WatcherId(number), range))
                .collect();
            for (watcher, range) in &all {
                // Remove and reinsert each watcher, to test reusing a span that is still in a tree.
                index.insert(range, *watcher);
                index.matching(&key, |_| {});
                index.remove(range, *watcher);
                index.insert(range, *watcher);
            }
            for (watcher, range) in all.iter().take(removed) {
                index.remove(range, *watcher);
            }
            let mut found = Vec::new();
            index.matching(&key, |watcher| found.push(watcher));
            found.sort();
            let expected: Vec<_> = all.iter().skip(removed).filter(|(_, range)| contains(range, &key)).map(|(watcher, _)| *watcher).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
