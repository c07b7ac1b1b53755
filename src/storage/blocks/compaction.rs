//! Runs one *slice* (a bounded step) of a compaction: drops changes from blocks and repacks the remaining changes.

use std::ops::Bound;

use super::super::{Effort, Error, Removal, StoredChange, change_size};
use super::Blocks;
use super::batch::{BlockChanges, NewBlock};
use super::block::{BLOCK_BYTES, Block, BlockEntry};
use super::cache::IndexedBlock;
use super::rows::BlockLocation;
use crate::base::ids::FullRevision;
use crate::base::yielding;

/// A compaction merges blocks below this size with adjacent blocks that it repacks.
const SMALL_BLOCK_BYTES: usize = BLOCK_BYTES / 2;

/// The result of one slice (bounded step) of a compaction. The caller must write its changed blocks.
pub struct CompactedSlice {
    pub changes: BlockChanges,
    /// Logical size of the dropped changes, to be subtracted from `Sizes::in_use`.
    pub dropped_bytes: u64,
    /// The revision at which the compaction's next slice (step) starts, or `None` if this slice was the last.
    pub next: Option<FullRevision>,
}

impl Blocks {
    /// Computes one slice (bounded step) of a compaction for `Store::remove`, examining up to about `max_bytes`. The
    /// caller writes the changed blocks.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn compact(
        &self,
        removal: &Removal<'_>,
        max_bytes: u64,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<CompactedSlice, Error> {
        let range = removal.from..removal.end();
        let mut slice = Slice { effort: removal.effort, ..Slice::default() };
        let mut next = None;
        let mut rest = Bound::Included(self.find_block(range.start).map_or(range.start, |(first, _)| first));
        while let Some((found, is_adjacent)) = self.next_to_compact(rest, removal) {
            rest = Bound::Excluded(found.0);
            if !is_adjacent {
                slice.repack_run();
            }
            if slice.examined >= removal.limit || slice.examined_bytes >= max_bytes {
                next = Some(found.0.max(range.start));
                // Prefetch the blocks for the compaction's next step while the result of this step is being written.
                let blocks = std::iter::successors(Some(found), |(first, _)| {
                    Some(self.next_to_compact(Bound::Excluded(*first), removal)?.0)
                });
                self.read_ahead(blocks.take(slice.examined_blocks).map(|(_, location)| location));
                break;
            }
            yielding::yield_cpu();
            let Some(block) = self.load(found, |_| true)? else {
                continue;
            };
            let mut changes = Vec::with_capacity(block.len());
            for entry in block.entries() {
                changes
                    .push(self.resolve_pair(entry).inspect_err(|fault| self.files.mark_if_corrupt(fault))?);
            }
            let is_all_within = (removal.first_range_ending_after(block.first()))
                .is_some_and(|range| range.start <= block.first() && block.last() < range.end);
            slice.add_block((&block, found.1), &changes, &mut |change| {
                let is_examined = range.contains(&change.at) && (is_all_within || removal.covers(change.at));
                !is_examined || keep(change)
            });
        }
        slice.repack_run();
        Ok(CompactedSlice { changes: slice.changes, dropped_bytes: slice.dropped_bytes, next })
    }

    /// Returns the first block at or after `from` that may contain changes to remove, and `true` if no block was
    /// skipped to reach it.
    fn next_to_compact(
        &self,
        from: Bound<FullRevision>,
        removal: &Removal<'_>,
    ) -> Option<(IndexedBlock, bool)> {
        let index = self.index.read();
        let start = *index.iter_from(from).next()?.0;
        let (first, indexed) =
            index.at_or_before(removal.first_range_ending_after(start)?.start.max(start))?;
        (*first < removal.end()).then_some(((*first, indexed.location), *first == start))
    }
}

/// The state of one slice (bounded step) of a compaction. Adjacent blocks that lose changes, are small, or must move
/// from a database row to a file are repacked together.
#[derive(Default)]
struct Slice {
    effort: Effort,
    changes: BlockChanges,
    /// The surviving changes of all blocks removed since the last unmodified block. They are repacked together.
    run: Vec<BlockEntry>,
    examined: usize,
    examined_blocks: usize,
    examined_bytes: u64,
    dropped_bytes: u64,
}

impl Slice {
    /// Examines a block, and either leaves it unchanged or removes it and queues its surviving changes for repacking.
    /// `changes` are the block's changes with their large pairs loaded.
    fn add_block(
        &mut self,
        (block, location): (&Block, BlockLocation),
        changes: &[StoredChange],
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) {
        self.examined += changes.len();
        self.examined_blocks += 1;
        self.examined_bytes += changes.iter().map(change_size).sum::<u64>();
        let (mut kept, mut pairs, mut dropped_bytes) = (Vec::with_capacity(changes.len()), Vec::new(), 0);
        for (entry, change) in block.entries().zip(changes) {
            if keep(change) {
                kept.push(entry);
            } else {
                dropped_bytes += change_size(change);
                pairs.extend(entry.extent());
            }
        }
        let is_mostly_kept = || dropped_bytes < kept.iter().map(|entry| entry.fill() as u64).sum::<u64>();
        let is_packed = || block.fill() >= SMALL_BLOCK_BYTES && location != BlockLocation::Row;
        let is_unchanged = match self.effort {
            Effort::Full => dropped_bytes == 0 && is_packed(),
            Effort::Cheap => is_mostly_kept() && is_packed(),
            Effort::Minimal => is_mostly_kept(),
        };
        if is_unchanged {
            return self.repack_run();
        }
        self.dropped_bytes += dropped_bytes;
        self.changes.dropped.extend(pairs);
        self.changes.removed.push(block.first());
        self.run.extend(kept);
    }

    fn repack_run(&mut self) {
        self.changes.added.extend(NewBlock::pack(&self.run));
        self.run.clear();
    }
}
