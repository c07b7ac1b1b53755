//! The cleaner, which alone frees the space of block files. A compaction only turns their bytes into *dead* ones, which
//! no row names. While there are more of these than `Goal` allows, the cleaner empties one file at a time, the emptiest
//! first. Its steps run on the writing thread between batches, so nothing changes a block while it is copied.

use std::collections::BTreeMap;

use super::super::blocks::{Emptying, FileUsage};
use super::super::engine::BallastShare;
use super::super::row_batch::RowBatch;
use super::super::{Effort, Error, Removal, Store};
use super::commit::{StoreWriter, WriteState};
use super::{DiskStore, slice_bytes};
use crate::base::ids::FullRevision;

/// So few dead bytes are never worth a step.
const MIN_DEAD_BYTES: u64 = 512 << 10;
/// The spare bytes that a store needs to refill its ballast and to accept writes again, with a segment for the log.
const WRITABLE_BYTES: u64 = 80 << 20;
/// The size of a step when the disk is nearly full. It must then fit into the ballast.
const NEARLY_FULL_STEP_BYTES: u64 = 1 << 20;

/// How far the cleaner goes. Files that need no copy are always freed.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    /// It keeps the room that it needs itself.
    WorkingSpace,
    /// The files take at most 1.5 times the contents plus `slack` bytes, and no more bytes are dead than spare. A
    /// compaction waits for this.
    Limit { slack: u64 },
    /// It stays a little below that limit, so that the next compaction need not wait.
    Margin,
}

impl Goal {
    /// The goal before a slice of a compaction. Without some slack until the end, a small store would copy the rest of
    /// the file that the compaction is just passing.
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
    /// The first value that is not verified since the start. After damage, sled may open older rows. What seems dead
    /// may then be the last copy of a value, so nothing is freed until all values that the rows name have been read.
    pub unverified: Option<FullRevision>,
    /// The files that had dead bytes when the running defragmentation began.
    pub to_defragment: Option<Vec<u32>>,
}

impl DiskStore {
    /// Runs a step if the goal needs one, and tells whether it did.
    pub(super) fn clean_for(&self, writer: &mut StoreWriter, goal: Goal) -> Result<bool, Error> {
        let Some(file) = self.file_to_empty(writer, goal) else { return Ok(false) };
        self.step_emptying(writer, file).map(|()| true)
    }

    /// The same for a defragmentation, which leaves no byte that was dead at its beginning.
    pub(super) fn clean_for_defragmentation(&self, writer: &mut StoreWriter) -> Result<bool, Error> {
        let usage = self.blocks.usage();
        let with_dead_bytes = || usage.keys().copied().filter(|file| usage[file].dead_bytes() > 0).collect();
        let files = writer.cleaner.to_defragment.get_or_insert_with(with_dead_bytes);
        files.retain(|file| usage.contains_key(file));
        // Otherwise copies would go to a file that is emptied later.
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
        // The server verifies the values at a gentle pace. Only a lack of space is a reason to hurry.
        if cleaner.unverified.is_some() && spare >= freeable + WRITABLE_BYTES {
            return None;
        }
        let is_due = match goal {
            Goal::WorkingSpace => spare == 0,
            // The holes in files of earlier releases are no reason to hold up a compaction.
            Goal::Limit { slack } => {
                freeable > spare
                    || exceeds(&files, |usage| usage.end.min(usage.on_disk), logical_size / 100 * 150 + slack)
            }
            Goal::Margin => {
                freeable + WRITABLE_BYTES > spare
                    || exceeds(&files, |usage| usage.end, logical_size / 100 * 145)
            }
        };
        // Beginning a file takes a walk through the index, so it is left only for a much emptier one.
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
                // The rows that a start has found may not be on the device yet.
                self.flush_batch(writer)?;
                self.engine.with_ballast(SHARE, || self.blocks.start_emptying(file))?
            }
        };
        // Cutting off a dead end needs no copy, and makes room for the copies that follow.
        let has_truncated =
            self.engine.with_ballast(SHARE, || self.blocks.truncate_dead_tail(&mut emptying))?;
        // After the cut, the file may have no dead bytes, and would never be chosen again. A tiny rest is copied now,
        // so that such files do not pile up.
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

    /// Verifies as many values as a step would copy.
    pub(super) fn verify_for_cleaner(&self, writer: &mut StoreWriter) -> Result<(), Error> {
        for _ in 0..slice_bytes() >> 20 {
            let Some(from) = writer.cleaner.unverified else { break };
            writer.cleaner.unverified = self.verify(from)?;
        }
        Ok(())
    }
}

/// Whether the files are larger than `limit`. With long keys, blocks and outlines in use come close to it by themselves.
/// A quarter more than these is always allowed, because the cleaner would otherwise copy much and free little.
fn exceeds(files: &BTreeMap<u32, FileUsage>, size: fn(&FileUsage) -> u64, limit: u64) -> bool {
    let used: u64 = files.values().map(|usage| usage.used_bytes).sum();
    files.values().map(size).sum::<u64>() > limit.max(used + used / 4)
}
