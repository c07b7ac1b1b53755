//! The block index: a map from each block's first revision to its entry, stored as pages of sorted arrays.
//!
//! A store with large values has one block per value, so this index can be its largest in-memory structure. A
//! `BTreeMap` would take almost twice the memory, because ascending insertions leave its nodes half empty.

use std::ops::Bound;

use super::cache::IndexEntry;
use crate::base::ids::FullRevision;

/// Maximum number of blocks in an index page.
const PAGE_BLOCKS: usize = 128;
/// A page is allocated with this much spare capacity, in blocks. It is reallocated once the spare capacity doubles.
const SPARE_BLOCKS: usize = 8;

#[derive(Default)]
pub struct BlockIndex {
    /// The first revision of each page, used to find a page by binary search.
    starts: Vec<FullRevision>,
    /// The pages in revision order. No page is empty.
    pages: Vec<Page>,
}

/// One page of the block index. Revisions and entries are in separate arrays, so that a search touches little memory.
#[derive(Default)]
struct Page {
    first_revisions: Vec<FullRevision>,
    entries: Vec<IndexEntry>,
}

impl Page {
    fn len(&self) -> usize {
        self.first_revisions.len()
    }

    /// Reallocates the page if its capacity is too small or too large for `blocks` entries.
    fn resize_for(&mut self, blocks: usize) {
        if !(blocks..blocks + 2 * SPARE_BLOCKS).contains(&self.first_revisions.capacity()) {
            // The allocator would ignore `shrink_to` until half of the memory is unused.
            let capacity = (blocks + SPARE_BLOCKS).min(PAGE_BLOCKS);
            let new =
                Self { first_revisions: Vec::with_capacity(capacity), entries: Vec::with_capacity(capacity) };
            let old = std::mem::replace(self, new);
            self.append(old);
        }
    }

    fn append(&mut self, other: Self) {
        self.first_revisions.extend(other.first_revisions);
        self.entries.extend(other.entries);
    }

    fn split_off(&mut self, slot: usize) -> Self {
        let rest = Self {
            first_revisions: self.first_revisions.split_off(slot),
            entries: self.entries.split_off(slot),
        };
        self.resize_for(slot);
        rest
    }
}

impl BlockIndex {
    /// Returns the number of the page that `at` belongs to, and the `binary_search` result within that page.
    fn search(&self, at: FullRevision) -> (usize, Result<usize, usize>) {
        let number = self.starts.partition_point(|start| *start <= at).saturating_sub(1);
        (number, self.pages.get(number).map_or(Err(0), |page| page.first_revisions.binary_search(&at)))
    }

    pub(super) fn get(&self, first: FullRevision) -> Option<&IndexEntry> {
        let (number, slot) = self.search(first);
        slot.ok().map(|slot| &self.pages[number].entries[slot])
    }

    /// Returns the last block that starts at or before `at`, which is the only one that can hold that revision.
    pub(super) fn at_or_before(&self, at: FullRevision) -> Option<(&FullRevision, &IndexEntry)> {
        let (number, slot) = self.search(at);
        let slot = slot.map_or_else(|next| next.checked_sub(1), Some)?;
        Some((&self.pages[number].first_revisions[slot], &self.pages[number].entries[slot]))
    }

    pub(super) fn last(&self) -> Option<(&FullRevision, &IndexEntry)> {
        self.pages.last().and_then(|page| page.first_revisions.last().zip(page.entries.last()))
    }

    /// Iterates over the blocks from `start` on, in revision order.
    pub(super) fn iter_from(
        &self,
        start: Bound<FullRevision>,
    ) -> impl Iterator<Item = (&FullRevision, &IndexEntry)> {
        let (number, slot) = match start {
            Bound::Included(at) | Bound::Excluded(at) => self.search(at),
            Bound::Unbounded => (0, Err(0)),
        };
        let mut skipped = match slot {
            Ok(slot) if matches!(start, Bound::Excluded(_)) => slot + 1,
            Ok(slot) | Err(slot) => slot,
        };
        self.pages[number..].iter().flat_map(move |page| {
            let slot = std::mem::take(&mut skipped);
            page.first_revisions[slot..].iter().zip(&page.entries[slot..])
        })
    }

    /// Adds a block, or replaces the one with the same first revision.
    pub(super) fn insert(&mut self, first: FullRevision, entry: IndexEntry) {
        let (mut number, mut slot) = match self.search(first) {
            (number, Ok(slot)) => return self.pages[number].entries[slot] = entry,
            (number, Err(slot)) => (number, slot),
        };
        if self.pages.is_empty() || (number + 1, slot) == (self.pages.len(), PAGE_BLOCKS) {
            // New blocks arrive in ascending order, so start a new page instead of splitting the full last page.
            (number, slot) = (self.pages.len(), 0);
            self.starts.push(first);
            self.pages.push(Page::default());
        } else if self.pages[number].len() == PAGE_BLOCKS {
            let half = self.pages[number].split_off(PAGE_BLOCKS / 2);
            self.starts.insert(number + 1, half.first_revisions[0]);
            self.pages.insert(number + 1, half);
            return self.insert(first, entry);
        }
        let page = &mut self.pages[number];
        page.resize_for(page.len() + 1);
        page.first_revisions.insert(slot, first);
        page.entries.insert(slot, entry);
        self.starts[number] = page.first_revisions[0];
    }

    pub(super) fn remove(&mut self, first: FullRevision) {
        let (number, Ok(slot)) = self.search(first) else { return };
        let page = &mut self.pages[number];
        if page.len() == 1 {
            self.take_page(number);
        } else {
            page.first_revisions.remove(slot);
            page.entries.remove(slot);
            page.resize_for(page.len());
            self.starts[number] = page.first_revisions[0];
        }
        self.join_if_small(number);
        self.join_if_small(number.saturating_sub(1));
    }

    /// Merges page `number` with the next page, if the result is small enough not to be split again soon.
    fn join_if_small(&mut self, number: usize) {
        let Some([left, right]) = self.pages.get(number..number + 2) else { return };
        let blocks = left.len() + right.len();
        if blocks <= PAGE_BLOCKS * 3 / 4 {
            let right = self.take_page(number + 1);
            self.pages[number].resize_for(blocks);
            self.pages[number].append(right);
        }
    }

    fn take_page(&mut self, number: usize) -> Page {
        self.starts.remove(number);
        self.pages.remove(number)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::files::Extent;
    use super::super::rows::BlockLocation;
    use super::*;

    fn at(main: i64) -> FullRevision {
        FullRevision::new(main, 0)
    }

    fn with_location((first, entry): (&FullRevision, &IndexEntry)) -> (FullRevision, BlockLocation) {
        (*first, entry.location)
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// Each step inserts or removes a run of blocks.
        #[test]
        fn agrees_with_a_map(
            steps in prop::collection::vec((any::<bool>(), 0..1000_i64, 1..400_usize, 1..4_usize), 1..30),
        ) {
            let (mut index, mut map) = (BlockIndex::default(), BTreeMap::new());
            for (file, (inserts, start, count, stride)) in (0..).zip(steps) {
                let entry = || IndexEntry::new(BlockLocation::File(Extent { file, ..Extent::default() }, None));
                for first in (start..).step_by(stride).take(count).map(at) {
                    if inserts {
                        index.insert(first, entry());
                        map.insert(first, entry());
                    } else {
                        index.remove(first);
                        map.remove(&first);
                    }
                }
                prop_assert!(index.iter_from(Bound::Unbounded).map(with_location).eq(map.iter().map(with_location)));
                prop_assert_eq!(index.last().map(with_location), map.last_key_value().map(with_location));
            }
            for probe in (0..2200).map(at) {
                prop_assert_eq!(index.get(probe).map(|indexed| indexed.location), map.get(&probe).map(|indexed| indexed.location));
                prop_assert_eq!(index.at_or_before(probe).map(with_location), map.range(..=probe).next_back().map(with_location));
                for from in [Bound::Included(probe), Bound::Excluded(probe)] {
                    let expected = map.range((from, Bound::Unbounded)).map(with_location).take(2);
                    prop_assert!(index.iter_from(from).map(with_location).take(2).eq(expected));
                }
            }
        }
    }

    #[test]
    fn memory_is_proportional_to_the_number_of_blocks() {
        const BLOCKS: i64 = 100_000;
        let bytes_per_block = |index: &BlockIndex| {
            let slot_bytes = size_of::<FullRevision>() + size_of::<IndexEntry>();
            let pages =
                index.pages.iter().map(|page| size_of::<Page>() + page.entries.capacity() * slot_bytes);
            pages.sum::<usize>() / index.iter_from(Bound::Unbounded).count()
        };
        let mut index = BlockIndex::default();
        (0..BLOCKS).for_each(|main| index.insert(at(main), IndexEntry::new(BlockLocation::Row)));
        assert_eq!(bytes_per_block(&index), 64);
        for kept_one_in in [2, 4, 20, 200] {
            (0..BLOCKS).filter(|main| main % kept_one_in != 0).for_each(|main| index.remove(at(main)));
            assert!(bytes_per_block(&index) <= 85, "{} of one in {kept_one_in}", bytes_per_block(&index));
        }
    }
}
