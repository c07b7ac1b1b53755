//! One slice of a compaction: it drops changes and repacks the remaining ones.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use super::super::{Error, StoredChange, change_size, is_within};
use super::Blocks;
use super::batch::{BlockChanges, NewBlock};
use super::block::{BLOCK_BYTES, Block, BlockEntry, MIN_BYTES_IN_FILE};
use super::cache::IndexedBlock;
use super::rows::BlockLocation;
use crate::base::ids::{FullRevision, Revision};
use crate::base::yielding;

/// A compaction merges smaller blocks with their neighbours.
const SMALL_BLOCK_BYTES: usize = BLOCK_BYTES / 2;

/// The effects of a slice of a compaction.
pub struct CompactedSlice {
    pub changes: BlockChanges,
    /// Bytes of the dropped changes.
    pub dropped_bytes: u64,
    /// Where the next slice begins. `None` at the end.
    pub next: Option<FullRevision>,
}

impl Blocks {
    /// Drops the changes in `range` that are `within` one of these sorted ranges, and that `keep` refuses. Other blocks
    /// are read only if they must move. Examines about `limit` changes and `max_bytes` bytes. The caller writes the
    /// changed blocks.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn compact(
        &self,
        range: Range<FullRevision>,
        within: &[Range<Revision>],
        limit: usize,
        max_bytes: u64,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<CompactedSlice, Error> {
        let mut slice = Slice { sparse: self.files.sparse(), ..Slice::default() };
        let mut next = None;
        let mut rest = Bound::Included(self.find_block(range.start).map_or(range.start, |(first, _)| first));
        while let Some((found, is_adjacent)) = self.next_to_compact(rest, range.end, within, &slice.sparse) {
            rest = Bound::Excluded(found.0);
            if !is_adjacent {
                slice.close_run();
            }
            if slice.examined >= limit || slice.examined_bytes >= max_bytes {
                next = Some(found.0.max(range.start));
                // The disk reads the next slice while this one is written.
                let blocks = std::iter::successors(Some(found), |(first, _)| {
                    Some(self.next_to_compact(Bound::Excluded(*first), range.end, within, &slice.sparse)?.0)
                });
                self.read_ahead(blocks.take(slice.examined_blocks).map(|(_, place)| place));
                break;
            }
            yielding::yield_cpu();
            let Some(block) = self.load(found, |_| true)? else {
                continue;
            };
            let mut changes = Vec::with_capacity(block.len());
            for entry in block.entries() {
                changes.push(self.resolve_pair(entry).inspect_err(|fault| self.files.note_damage(fault))?);
            }
            let is_all_within = first_reaching(within, block.first().main)
                .is_some_and(|range| range.start <= block.first().main && block.last().main < range.end);
            slice.block((&block, found.1), &changes, &mut |change| {
                let is_examined =
                    range.contains(&change.at) && (is_all_within || is_within(within, change.at.main));
                !is_examined || keep(change)
            });
        }
        slice.close_run();
        Ok(CompactedSlice { changes: slice.changes, dropped_bytes: slice.dropped_bytes, next })
    }

    /// The first block from `from` on that may have changes `within` the ranges, or data in a sparse file. Also tells
    /// whether no block was skipped. Readers share the lock of the index, and only this thread writes.
    fn next_to_compact(
        &self,
        from: Bound<FullRevision>,
        end: FullRevision,
        within: &[Range<Revision>],
        sparse: &BTreeSet<u32>,
    ) -> Option<(IndexedBlock, bool)> {
        let index = self.index.read();
        let mut blocks = index.iter_from(from).peekable();
        let start = *blocks.peek()?.0;
        let in_range = first_reaching(within, start.main).map(|range| FullRevision::start_of(range.start));
        let wanted = in_range.into_iter().chain(self.files.next_pair(sparse, start)).min();
        if sparse.is_empty() {
            let (first, indexed) = index.at_or_before(wanted?.max(start))?;
            return (*first < end).then_some(((*first, indexed.place), *first == start));
        }
        // Only the blocks themselves tell in which file they are.
        while let Some((first, indexed)) = blocks.next().filter(|(first, _)| **first < end) {
            let is_wanted =
                wanted.is_some_and(|at| blocks.peek().is_none_or(|(following, _)| at < **following));
            if is_wanted
                || matches!(indexed.place, BlockLocation::File(block, _) if sparse.contains(&block.file))
            {
                return Some(((*first, indexed.place), *first == start));
            }
        }
        None
    }
}

/// The first of these sorted ranges that ends after `revision`.
fn first_reaching(ranges: &[Range<Revision>], revision: Revision) -> Option<&Range<Revision>> {
    ranges.get(ranges.partition_point(|range| range.end <= revision))
}

/// A slice of a compaction. Blocks that lose changes, are small, or must move are repacked together with
/// their neighbours.
#[derive(Default)]
struct Slice {
    /// Block files to empty.
    sparse: BTreeSet<u32>,
    changes: BlockChanges,
    /// Remaining changes of the blocks that were removed since the last unmodified block.
    run: Vec<BlockEntry>,
    examined: usize,
    examined_blocks: usize,
    examined_bytes: u64,
    dropped_bytes: u64,
}

impl Slice {
    /// Examines a block with its `changes`.
    fn block(
        &mut self,
        (block, place): (&Block, BlockLocation),
        changes: &[StoredChange],
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) {
        self.examined += changes.len();
        self.examined_blocks += 1;
        self.examined_bytes += changes.iter().map(change_size).sum::<u64>();
        let mut moves = match place {
            BlockLocation::Row => block.len_bytes() >= MIN_BYTES_IN_FILE,
            BlockLocation::File(extent, _) => self.sparse.contains(&extent.file),
        };
        let mut kept = Vec::with_capacity(changes.len());
        for (entry, change) in block.entries().zip(changes) {
            let is_kept = keep(change);
            let from_sparse = entry.extent().filter(|extent| self.sparse.contains(&extent.file));
            if !is_kept {
                self.dropped_bytes += change_size(change);
                self.changes.dropped.extend(entry.extent());
            } else if let Some(extent) = from_sparse {
                // A large pair that moves becomes part of its block.
                moves = true;
                self.changes.dropped.push(extent);
                kept.push(BlockEntry::of(change, None));
            } else {
                kept.push(entry);
            }
        }
        if kept.len() == changes.len() && block.fill() >= SMALL_BLOCK_BYTES && !moves {
            return self.close_run();
        }
        self.changes.removed.push(block.first());
        self.run.extend(kept);
    }

    /// Packs the remaining changes into full blocks.
    fn close_run(&mut self) {
        let run = std::mem::take(&mut self.run);
        let (mut start, mut filled) = (0, 0);
        for (place, entry) in run.iter().enumerate() {
            filled += entry.fill();
            if entry.ends_block(filled) {
                self.changes.added.extend(NewBlock::of(&run[start..=place], false));
                (start, filled) = (place + 1, 0);
            }
        }
        self.changes.added.extend(NewBlock::of(&run[start..], false));
    }
}
