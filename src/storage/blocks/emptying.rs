//! Empties a block or summary file for the cleaner, working backwards from the end: each step copies the last live
//! extents to the newest file, and then truncates the old file. Because a step frees as much space as it uses, a small
//! reserve is enough to empty a file of any size on a full disk. No change is dropped, so readers of old revisions are
//! unaffected. `store/cleaner.rs` decides which file to empty, and when.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::super::Error;
use super::Blocks;
use super::batch::{BlockChanges, NewBlock};
use super::block::BlockEntry;
use super::cache::IndexedBlock;
use super::files::{Extent, FileUsage};
use super::rows::BlockLocation;
use crate::base::ids::FullRevision;
use crate::base::yielding;

/// Updating a block's database row costs about as much as copying this many bytes.
const ROW_COST_BYTES: u64 = 1 << 10;
/// Maximum bytes by which a block file is truncated in one step. With the mount option `discard`, freeing 64 MiB stalls
/// the disk for 30 ms.
const MAX_TRUNCATE_BYTES: u64 = 16 << 20;

/// A block or summary file whose live data is being copied to another file, so that its space can be freed.
pub struct Emptying {
    pub file: u32,
    /// The extents that were in use when emptying started, sorted by offset. Each has a revision by which its block can
    /// be found.
    live_extents: Vec<(Extent, FullRevision)>,
}

impl FileUsage {
    /// Returns the bytes that emptying this file frees per byte of copying work. Holes free no space, but still count a
    /// little, because a compressing file system makes dead bytes look like holes.
    pub fn gain(&self) -> f64 {
        (self.freeable_bytes() as f64 + self.dead_bytes() as f64 / 100.0)
            / (self.used_bytes + self.extents * ROW_COST_BYTES + 1) as f64
    }
}

impl Blocks {
    /// Ensures that nothing more is appended to a file.
    pub fn seal(&self, file: u32) -> Result<(), Error> {
        self.files.seal(file)
    }

    /// Stops appends to a file and collects its extents that are still in use. All batches must be durable. The call
    /// can be retried after `Full`.
    pub fn start_emptying(&self, file: u32) -> Result<Emptying, Error> {
        self.files.seal(file)?;
        let (mut live_extents, count) = (self.files.pairs_in(file), self.usage()[&file].extents);
        if count > 0 {
            // Holding the read lock while walking the whole block index stalls nobody, because only this thread takes
            // the write lock.
            for (first, indexed) in self.index.read().iter_from(Bound::Unbounded) {
                live_extents.extend(
                    indexed
                        .location
                        .extents()
                        .filter(|extent| extent.file == file)
                        .map(|extent| (extent, *first)),
                );
            }
        }
        assert_eq!(live_extents.len() as u64, count, "every extent in use has a block");
        live_extents.sort_unstable();
        Ok(Emptying { file, live_extents })
    }

    /// Reads and verifies about `bytes` of the file's last live extents, and returns them as blocks for the caller to
    /// write.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn copy_tail(&self, emptying: &Emptying, bytes: u64) -> Result<BlockChanges, Error> {
        let mut rest =
            emptying.live_extents.iter().rev().filter_map(|live| Some((live.0, self.block_using(*live)?)));
        let [step, next_step] = [(); 2].map(|()| {
            let (mut step, mut cost) = (Vec::new(), 0);
            while cost < bytes
                && let Some((extent, found)) = rest.next()
            {
                cost += u64::from(extent.length) + ROW_COST_BYTES;
                step.push((extent, found));
            }
            step
        });
        // Prefetch the extents that the next call will copy, while the store writes its batches.
        self.read_ahead(next_step.iter().rev().map(|(extent, _)| BlockLocation::File(*extent, None)));
        let start = step.last().map_or(0, |(extent, _)| extent.start);
        let must_move = |extent: Extent| extent.file == emptying.file && extent.start >= start;
        let blocks: BTreeMap<_, _> = step.into_iter().map(|(_, found)| found).collect();
        let summaries = blocks.values().filter_map(|location| location.extents().nth(1));
        let mut summaries = self.files.read_many(summaries.filter(|summary| must_move(*summary)).collect());
        let mut changes = BlockChanges::default();
        for (first, location) in blocks {
            match location {
                // Only the block's summary (its copy without values) moves. It is copied without verification, because
                // startup falls back to the block if the summary is corrupt.
                BlockLocation::File(block, Some(summary)) if must_move(summary) => {
                    changes.summaries.push((first, block, summaries.remove(&summary)));
                }
                _ => self.copy_block((first, location), &must_move, &mut changes)?,
            }
        }
        Ok(changes)
    }

    /// Truncates some or all of the dead bytes at the end of the file. Returns `false` if there are none. All batches
    /// must be durable, or a crash could restore rows that reference the truncated data.
    pub fn truncate_dead_tail(&self, emptying: &mut Emptying) -> Result<bool, Error> {
        while emptying.live_extents.pop_if(|last| self.block_using(*last).is_none()).is_some() {}
        let used_end = emptying.live_extents.last().map_or(0, |(extent, _)| extent.end());
        let end = self.usage()[&emptying.file].end;
        if used_end < end {
            self.files.truncate(emptying.file, used_end.max(end.saturating_sub(MAX_TRUNCATE_BYTES)))?;
        }
        Ok(used_end < end)
    }

    /// Returns the block that references `extent`, or `None` if the extent has become dead.
    fn block_using(&self, (extent, at): (Extent, FullRevision)) -> Option<IndexedBlock> {
        let found = self.find_block(at)?;
        (found.1.extents().any(|used| used == extent) || self.files.has_pair(extent)).then_some(found)
    }

    /// Adds a copy of a block to `changes`. If the block has key-value pairs stored outside it that must move too, each
    /// is loaded and becomes a separate block.
    fn copy_block(
        &self,
        found: IndexedBlock,
        must_move: &dyn Fn(Extent) -> bool,
        changes: &mut BlockChanges,
    ) -> Result<(), Error> {
        yielding::yield_cpu();
        let block = self.load(found, |_| true)?.ok_or_else(|| self.missing_block_error(found.0))?;
        let mut entries: Vec<_> = block.entries().collect();
        for entry in entries.iter_mut().filter(|entry| entry.extent().is_some_and(must_move)) {
            changes.dropped.extend(entry.extent());
            let change =
                self.load_change(entry.clone())?.ok_or_else(|| self.missing_block_error(entry.at))?;
            *entry = BlockEntry::from_change(&change, None);
        }
        // A block in a file stays readable until the index points to its copy. A block in a row is overwritten, so it
        // is listed as removed, which locks readers out during the write.
        changes.removed.extend((found.1 == BlockLocation::Row).then_some(found.0));
        changes.added.extend(NewBlock::pack(&entries));
        Ok(())
    }
}
