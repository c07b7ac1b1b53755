//! The space in one file of blocks: which ranges are unused, and their return to the file system.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Once;

use rustix::fs::{Advice, FallocateFlags};

use super::PAGE_BYTES;
use crate::base::ids::FullRevision;

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

#[derive(Default)]
pub(super) struct FileUsage {
    /// Length of the written data.
    pub end: u64,
    /// Offset up to which the system was told to write the data to the device.
    pub writeback_end: u64,
    /// Unused ranges: their ends by their starts. Adjacent ranges are merged.
    pub unused_ranges: BTreeMap<u64, u64>,
    pub unused_bytes: u64,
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

/// Frees the whole pages of a range. If the file system cannot do that, the space is freed with the file.
/// With the mount option `discard`, this blocks the disk: 0.3 MiB for 0.5 ms, 64 MiB for 30 ms. A
/// compaction therefore frees little at a time.
pub(super) fn free_pages(file: &File, start: u64, end: u64) {
    let (start, end) = (start.next_multiple_of(PAGE_BYTES), end / PAGE_BYTES * PAGE_BYTES);
    if start >= end {
        return;
    }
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
