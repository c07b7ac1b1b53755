//! The space in one file of blocks: which ranges are unused, and their return to the file system.
//!
//! Even a hole of one page can take a millisecond, and random overwrites leave one for each value. Compactions would fall
//! behind, so small holes are deferred. Meanwhile they may grow together, or their file may be removed.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Once;

use rustix::fs::{Advice, FallocateFlags};

use super::PAGE_BYTES;
use crate::base::ids::FullRevision;

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);
/// A hole of this size is made at once.
const LARGE_HOLE_BYTES: u64 = 128 << 10;

#[derive(Default)]
pub(super) struct FileUsage {
    /// Length of the written data.
    pub end: u64,
    /// Offset up to which the system was told to write the data to the device.
    pub writeback_end: u64,
    /// Unused ranges: their ends by their starts. Adjacent ranges are merged.
    pub unused_ranges: BTreeMap<u64, u64>,
    pub unused_bytes: u64,
    /// Whole pages that are not freed yet: their ends by their starts. At most one for each unused range.
    pub deferred_holes: BTreeMap<u64, u64>,
    /// Bytes on the disk.
    pub on_disk: u64,
    /// The revisions of the large pairs that were written to the file, in order. Some may be removed by now.
    pub pairs: Vec<FullRevision>,
}

impl FileUsage {
    /// Marks a range as unused. Returns it together with adjacent unused ranges.
    pub fn mark_unused(&mut self, mut start: u64, mut end: u64) -> (u64, u64) {
        if start == end {
            return (start, end);
        }
        self.unused_bytes += end - start;
        if let Some((before, its_end)) = self.unused_ranges.range(..start).next_back()
            && *its_end == start
        {
            start = *before;
        }
        if let Some(behind) = self.unused_ranges.remove(&end) {
            end = behind;
        }
        self.unused_ranges.insert(start, end);
        (start, end)
    }

    /// Marks a range as unused, and frees its pages now or later.
    pub fn free(&mut self, file: &File, start: u64, end: u64) {
        let (unused_start, unused_end) = self.mark_unused(start, end);
        // If the rest of the first or last page was freed before, the whole page can be freed now.
        let mut from = unused_start.max(start / PAGE_BYTES * PAGE_BYTES);
        let mut to = unused_end.min(end.next_multiple_of(PAGE_BYTES));
        while let Some((&start, &end)) = self.deferred_holes.range(unused_start..unused_end).next() {
            self.deferred_holes.remove(&start);
            (from, to) = (from.min(start), to.max(end));
        }
        punch_or_defer(file, from, to, &mut self.deferred_holes);
    }

    /// For a start, which does not know the holes that the last process has made.
    pub fn free_all_unused(&mut self, file: &File) {
        for (start, end) in &self.unused_ranges {
            punch_or_defer(file, *start, *end, &mut self.deferred_holes);
        }
        self.update_on_disk(file);
    }

    pub fn has_deferred_holes(&self) -> bool {
        !self.deferred_holes.is_empty()
    }

    /// Returns the number of holes that it has made.
    pub fn punch_deferred(&mut self, file: &File, at_most: usize) -> usize {
        let count = at_most.min(self.deferred_holes.len());
        let holes = std::iter::from_fn(|| self.deferred_holes.pop_first()).take(count);
        holes.for_each(|(start, end)| free_pages(file, start, end));
        self.update_on_disk(file);
        count
    }

    /// Tells the system to write new data to the device, without waiting.
    pub fn start_writeback(&mut self, file: &File) {
        // A length of 0 would mean the rest of the file.
        let Some(bytes) = std::num::NonZeroU64::new(self.end - self.writeback_end) else {
            return;
        };
        // This advice starts the writing. It drops only data that is already on the device.
        if let Err(error) = rustix::fs::fadvise(file, self.writeback_end, Some(bytes), Advice::DontNeed) {
            tracing::debug!(%error, "cannot start to write a block file to the device");
        }
        self.writeback_end = self.end;
    }

    pub fn update_on_disk(&mut self, file: &File) {
        self.on_disk = file.metadata().map_or(0, |found| found.blocks() * 512);
    }
}

/// Only the whole pages of the range count.
fn punch_or_defer(file: &File, start: u64, end: u64, deferred: &mut BTreeMap<u64, u64>) {
    let (start, end) = (start.next_multiple_of(PAGE_BYTES), end / PAGE_BYTES * PAGE_BYTES);
    if start + LARGE_HOLE_BYTES <= end {
        free_pages(file, start, end);
    } else if start < end {
        deferred.insert(start, end);
    }
}

/// Frees a range of whole pages. If the file system cannot do that, the space is freed with the file.
/// With the mount option `discard`, this blocks the disk: 0.3 MiB for 0.5 ms, 64 MiB for 30 ms. A
/// compaction therefore frees little at a time.
fn free_pages(file: &File, start: u64, end: u64) {
    if let Err(error) = rustix::fs::fallocate(file, PUNCH, start, end - start) {
        tracing::debug!(%error, "cannot free space inside a block file");
    }
}

/// Whether the file system cannot free space inside a file. The probe is a hole after the end, which changes no data.
pub(super) fn lacks_holes(file: &File) -> bool {
    let probe = |end: u64| rustix::fs::fallocate(file, PUNCH, end.next_multiple_of(PAGE_BYTES), PAGE_BYTES);
    let lacks = file.metadata().is_ok_and(|found| probe(found.len()) == Err(rustix::io::Errno::OPNOTSUPP));
    if lacks {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(
                "this file system frees no space inside a file, so the store may take twice its size"
            );
        });
    }
    lacks
}
