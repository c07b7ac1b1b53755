//! Prefetches blocks into the page cache. A disk serves concurrent reads several times faster than serial ones, which
//! matters when the store is larger than memory.

use std::num::NonZeroU64;

use super::Blocks;
use super::files::Extent;
use super::rows::BlockLocation;
use crate::base::ids::FullRevision;
use crate::base::system;

/// Maximum size of a merged read-ahead request. On many disks, the OS ignores the excess of a longer request.
const MAX_REQUEST_BYTES: u32 = 128 << 10;

impl Blocks {
    /// Checks whether reading the block at `location` would have to wait for the disk.
    pub(super) fn is_outside_page_cache(&self, location: BlockLocation) -> bool {
        let BlockLocation::File(extent, _) = location else { return false };
        let middle = u64::from(extent.start) + u64::from(extent.length / 2);
        self.files.file(extent.file).is_ok_and(|file| system::is_uncached(&file, middle))
    }

    /// Starts prefetching the blocks that hold the sorted revisions in `wanted`, without waiting.
    pub(super) fn read_ahead_for(&self, wanted: &[FullRevision]) {
        let mut locations: Vec<_> = wanted.iter().filter_map(|at| Some(self.find_block(*at)?.1)).collect();
        locations.dedup();
        self.read_ahead(locations.into_iter());
    }

    /// Starts prefetching the blocks at `locations`, without waiting.
    pub(super) fn read_ahead(&self, locations: impl Iterator<Item = BlockLocation>) {
        let mut joined: Option<Extent> = None;
        for location in locations {
            let BlockLocation::File(extent, _) = location else { continue };
            match joined.and_then(|joined| joined.followed_by(extent)) {
                Some(longer) if longer.length <= MAX_REQUEST_BYTES => joined = Some(longer),
                _ => joined.replace(extent).into_iter().for_each(|joined| self.prefetch(joined)),
            }
        }
        joined.into_iter().for_each(|joined| self.prefetch(joined));
    }

    fn prefetch(&self, extent: Extent) {
        let (Ok(file), length) = (self.files.file(extent.file), NonZeroU64::new(extent.length.into())) else {
            return;
        };
        if let Err(error) = system::read_ahead(&file, extent.start.into(), length) {
            tracing::debug!(%error, "cannot read a block file ahead");
        }
    }
}
