//! The *cleaner*, the only code that frees space in block files. A compaction only makes bytes *dead*, meaning that no
//! row references them. While there are more dead bytes than the `Goal` allows, the cleaner empties one file at a time,
//! starting with the one that has the least live data to copy per byte freed. Its steps run on the writer thread
//! between batches, so no block changes while it is being copied.

use std::collections::BTreeMap;

use super::super::blocks::{Emptying, FileUsage};
use super::super::engine::BallastShare;
use super::super::row_batch::RowBatch;
use super::super::{Effort, Error, Removal};
use super::commit::{StoreWriter, WriteState};
use super::{DiskStore, slice_bytes};
use crate::base::ids::{FullRevision, Revision};
use crate::storage::scan_chunk;

/// The cleaner does not run unless there are more dead (unreferenced) bytes than this.
const MIN_DEAD_BYTES: u64 = 512 << 10;
/// The free disk space that a store needs to refill its ballast (the reserve file) and accept writes again, including
/// one WAL segment.
const WRITABLE_BYTES: u64 = 80 << 20;
/// Bytes that a cleaner step copies on a nearly full disk, where the copy must fit into the ballast (the reserve file).
const NEARLY_FULL_STEP_BYTES: u64 = 1 << 20;

/// How much space the cleaner must reclaim. Entirely dead files need no copying, and are freed under every goal.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    /// Reclaim space only when the cleaner is about to run out of the free space that it needs for copying.
    WorkingSpace,
    /// Keep the block files within 1.5 times the store's logical size plus `slack` bytes, and their dead (unreferenced)
    /// bytes below the usable free disk space. A compaction waits until this goal is met.
    Limit { slack: u64 },
    /// Keep the block files slightly below the size limit that a compaction waits for (`Limit`), so that the next
    /// compaction need not wait.
    Margin,
}

impl Goal {
    /// Returns how much space the cleaner must reclaim before the compaction step `removal` runs. The size limit has
    /// some slack until the compaction's end, because a small store would otherwise copy the rest of the file that the
    /// compaction is working through.
    pub fn for_removal(removal: &Removal<'_>) -> Self {
        if removal.effort == Effort::Minimal {
            return Self::WorkingSpace;
        }
        Self::Limit { slack: if removal.from < removal.end() { 32 << 20 } else { 0 } }
    }
}

#[derive(Default)]
pub(super) struct Cleaner {
    emptying: Option<Emptying>,
    /// The revision of the first value not yet verified since startup. After corruption, sled may recover older rows,
    /// and apparently dead bytes may then be the last copy of a value. Nothing is therefore freed until all values that
    /// the rows reference have been read.
    pub unverified: Option<FullRevision>,
    /// The files that had dead bytes when the current defragmentation started.
    pub to_defragment: Option<Vec<u32>>,
}

impl DiskStore {
    /// Runs one cleaner step if `goal` is not met, and returns whether it did.
    pub(super) fn clean_for(&self, writer: &mut StoreWriter, goal: Goal) -> Result<bool, Error> {
        let Some(file) = self.file_to_empty(writer, goal) else { return Ok(false) };
        self.step_emptying(writer, file).map(|()| true)
    }

    /// Runs one cleaner step for a defragmentation, which reclaims every byte that was dead when it started. Returns
    /// `false` if none is left.
    pub(super) fn clean_for_defragmentation(&self, writer: &mut StoreWriter) -> Result<bool, Error> {
        let usage = self.blocks.usage();
        let with_dead_bytes = || usage.keys().copied().filter(|file| usage[file].dead_bytes() > 0).collect();
        let files = writer.cleaner.to_defragment.get_or_insert_with(with_dead_bytes);
        files.retain(|file| usage.contains_key(file));
        // Stop appends to all files that will be emptied, so that no live data is copied into one of them.
        for file in files.iter() {
            self.engine.with_ballast(BallastShare::Compaction, || self.blocks.seal(*file))?;
        }
        let in_progress = writer
            .cleaner
            .emptying
            .as_ref()
            .map(|emptying| emptying.file)
            .filter(|file| files.contains(file));
        let emptiest =
            files.iter().copied().max_by(|left, right| usage[left].gain().total_cmp(&usage[right].gain()));
        let Some(file) = in_progress.or(emptiest) else { return Ok(false) };
        self.step_emptying(writer, file).map(|()| true)
    }

    pub(super) fn file_to_empty(&self, writer: &StoreWriter, goal: Goal) -> Option<u32> {
        let (files, cleaner) = (self.blocks.usage(), &writer.cleaner);
        let dead: u64 = files.values().map(FileUsage::dead_bytes).sum();
        if dead <= MIN_DEAD_BYTES {
            return None;
        }
        let (emptiest, best) = files.iter().max_by(|left, right| left.1.gain().total_cmp(&right.1.gain()))?;
        let (spare, logical_size) = (self.engine.spare_bytes(), writer.state.applied.in_use);
        let freeable: u64 = files.values().map(FileUsage::freeable_bytes).sum();
        // The server verifies values slowly after startup. Wait for that to finish, unless disk space is short.
        if cleaner.unverified.is_some() && spare >= freeable + WRITABLE_BYTES {
            return None;
        }
        let is_due = match goal {
            Goal::WorkingSpace => spare == 0,
            // Count only allocated bytes, because holes left by earlier releases are no reason to delay a compaction.
            Goal::Limit { slack } => {
                freeable > spare
                    || exceeds(&files, |usage| usage.end.min(usage.on_disk), logical_size / 100 * 150 + slack)
            }
            Goal::Margin => {
                freeable + WRITABLE_BYTES > spare
                    || exceeds(&files, |usage| usage.end, logical_size / 100 * 145)
            }
        };
        // Starting on a file requires a walk over the whole block index, so switch files only for a much emptier one.
        let in_progress = cleaner.emptying.as_ref().map(|emptying| emptying.file);
        let in_progress =
            in_progress.filter(|file| files.get(file).is_some_and(|usage| usage.gain() * 2.0 > best.gain()));
        (is_due || best.extents == 0).then_some(in_progress.unwrap_or(*emptiest))
    }

    fn step_emptying(&self, writer: &mut StoreWriter, file: u32) -> Result<(), Error> {
        const SHARE: BallastShare = BallastShare::Compaction;
        self.begin_batch(writer)?;
        if writer.cleaner.unverified.is_some() {
            return self.verify_for_cleaner(writer);
        }
        let mut emptying = match writer.cleaner.emptying.take() {
            Some(in_progress) if in_progress.file == file => in_progress,
            _ => {
                // The rows found at startup may not be durable yet. Flush them before freeing data that older rows
                // still reference.
                self.flush_batch(writer)?;
                self.engine.with_ballast(SHARE, || self.blocks.start_emptying(file))?
            }
        };
        // Truncate dead bytes first: that needs no copying, and frees space for the copies that follow.
        let has_truncated =
            self.engine.with_ballast(SHARE, || self.blocks.truncate_dead_tail(&mut emptying))?;
        // After the truncation, the file may have no dead bytes, so it would never be chosen again. If only a tiny
        // remainder is left, copy it immediately, so that such files do not accumulate.
        let is_tiny = self
            .blocks
            .usage()
            .get(&file)
            .is_some_and(|usage| usage.extents > 0 && usage.end < NEARLY_FULL_STEP_BYTES);
        if !has_truncated || (is_tiny && !self.engine.is_nearly_full()) {
            let bytes = if self.engine.is_nearly_full() { NEARLY_FULL_STEP_BYTES } else { slice_bytes() };
            let moved = self.blocks.copy_tail(&emptying, bytes)?;
            let after =
                WriteState { applied: writer.state.applied, open: writer.state.open.after_cleaning(&moved) };
            self.commit(writer, RowBatch::default(), after, moved, SHARE)?;
            self.flush_batch(writer)?;
            self.engine.with_ballast(SHARE, || self.blocks.truncate_dead_tail(&mut emptying))?;
        }
        writer.cleaner.emptying = Some(emptying);
        self.update_size();
        Ok(())
    }

    /// Verifies the next values that have not been read since startup, about as many bytes as a cleaner step would
    /// copy. The cleaner frees nothing until all values are verified.
    fn verify_for_cleaner(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        for _ in 0..slice_bytes() >> 20 {
            let Some(from) = writer.cleaner.unverified else { break };
            writer.cleaner.unverified =
                scan_chunk(self, from..FullRevision::start_of(Revision(i64::MAX)), &mut |_| {})?;
        }
        Ok(())
    }
}

/// Checks whether the block and summary files together exceed `limit`. With long keys, the live blocks and summaries
/// alone come close to that limit. The files may therefore always be 25% larger than their live data, or the cleaner
/// would copy much and free little.
fn exceeds(files: &BTreeMap<u32, FileUsage>, size: fn(&FileUsage) -> u64, limit: u64) -> bool {
    let used: u64 = files.values().map(|usage| usage.used_bytes).sum();
    files.values().map(size).sum::<u64>() > limit.max(used + used / 4)
}
