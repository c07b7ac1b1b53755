//! The blocks of the store. Revisions are packed into blocks, and closed blocks are in files of their own. This module
//! owns these files, the index of all blocks, and the cache. Database rows hold the open block, and the locations of
//! the others. This module reads rows by the trait `BlockRows`, and adds new ones to a `RowBatch`. It knows nothing
//! else of the database. One thread writes, any thread may read.

mod batch;
mod block;
mod cache;
mod compaction;
mod emptying;
mod files;
pub mod fuzzing;
mod index;
mod loading;
mod opening;
mod pair_summary;
mod read_ahead;
mod recent;
mod rows;
pub(super) mod salvage;
mod scrub;
mod summary;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use super::{Error, StoredChange, VisitChange, VisitRow};
use crate::base::ids::FullRevision;
use crate::base::yielding;
pub use batch::{BlockChanges, NewBlock, OpenBlock, WrittenBlocks};
use cache::{BlockCache, IndexedBlock};
pub use compaction::CompactedSlice;
pub use emptying::Emptying;
use files::BlockFiles;
pub use files::{Extent, FileUsage};
pub use index::BlockIndex;
pub use pair_summary::add_pair_summaries;
use recent::RecentBlocks;

/// Attempts to read a change while its block is being replaced.
const MAX_READ_TRIES: usize = 8;
/// The same for each block of a scan, because a compaction may replace blocks all along its way.
const MAX_SCAN_TRIES: usize = 1000;

/// The rows of the database, as far as blocks need them.
pub trait BlockRows: Send + Sync {
    /// The value of a row. After a failed write, only a row that satisfies `is_wanted` is trusted. Any other may never
    /// have been written, so the call waits until the database is reopened.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    fn read(&self, key: &[u8], is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Option<Bytes>, Error>;

    /// Passes key and value of the rows whose key begins with `prefix` to `visit`, in order.
    ///
    /// # Errors
    /// `Damaged`, I/O errors, and those of `visit`.
    fn visit(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<(), Error>;
}

/// All revisions of a store.
pub struct Blocks {
    /// The directory of the store, for errors.
    directory: PathBuf,
    rows: Arc<dyn BlockRows>,
    files: BlockFiles,
    cache: BlockCache,
    /// The lock is held for a few lookups, part of an eviction scan, or a batch that removes blocks.
    index: RwLock<BlockIndex>,
    recent: RecentBlocks,
    /// Where and when a reader has met damage, until the writing thread has checked that place.
    failed_read: Mutex<Option<(FullRevision, Instant)>>,
}

impl Blocks {
    /// Opens the blocks of the store in `directory`. Their files are in `files`. `visit` gets every change, in order.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn open(
        directory: &Path,
        files: PathBuf,
        rows: Arc<dyn BlockRows>,
        cache_bytes: u64,
        visit: &mut VisitChange<'_>,
    ) -> Result<Self, Error> {
        let mut blocks = Self {
            directory: directory.to_owned(),
            rows,
            files: BlockFiles::open(files)?,
            cache: BlockCache::new(cache_bytes),
            index: RwLock::default(),
            recent: RecentBlocks::default(),
            failed_read: Mutex::default(),
        };
        blocks.index = RwLock::new(blocks.read_index(visit)?);
        Ok(blocks)
    }

    /// Locks the index for `WrittenBlocks::publish` or `WrittenBlocks::roll_back`. Readers wait meanwhile.
    pub fn lock_index(&self) -> RwLockWriteGuard<'_, BlockIndex> {
        self.index.write()
    }

    /// Reads one change.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        for _ in 0..MAX_READ_TRIES {
            let Some((found, cached)) = self.find_cached(at) else {
                return Ok(None);
            };
            // A missing block, or one without the change, may have been replaced since the index lookup.
            let block = if cached.is_some() { cached } else { self.read_uncached(found, at, true)? };
            if let Some((position, block)) = block.as_ref().and_then(|block| Some((block.find(at)?, block))) {
                return self.load_change(block.entry(position));
            }
            if block.is_some() && self.find_block(at) == Some(found) {
                return Ok(None);
            }
        }
        Err(self.missing_block_error(at))
    }

    /// See `Store::scan`.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let (mut next, mut tries) = (from, 0);
        while next < to {
            let Some(block_and_successor) = self.block_and_successor(next) else {
                return Ok(());
            };
            let block = self.load(block_and_successor.0, |block| block.covers(next))?;
            // The block may have been replaced since the index lookup. It may be gone, or may have
            // absorbed the next one.
            let Some(block) = block.filter(|_| self.block_and_successor(next) == Some(block_and_successor))
            else {
                tries += 1;
                if tries == MAX_SCAN_TRIES {
                    return Err(self.missing_block_error(next));
                }
                continue;
            };
            tries = 0;
            yielding::yield_cpu();
            for position in block.positions_from(next) {
                let Some(change) = self.load_change(block.entry(position))? else {
                    continue;
                };
                if change.at >= to || visit(&change).is_break() {
                    return Ok(());
                }
            }
            let Some(following) = block_and_successor.1 else {
                return Ok(());
            };
            next = following.max(block.last().successor());
        }
        Ok(())
    }

    /// See `Store::evict_unread`.
    pub fn evict_unread(&self) -> bool {
        self.cache.evict_unread(&self.index)
    }

    /// The space in each file, by its number.
    pub fn usage(&self) -> BTreeMap<u32, FileUsage> {
        self.files.usage()
    }

    /// Bytes of the files on the disk.
    pub fn size_on_disk(&self) -> u64 {
        self.files.size_on_disk()
    }

    /// The blocks that may hold changes in `from..end`. Each is looked up on demand, so a caller that
    /// needs few blocks pays for few.
    fn blocks_between(&self, from: FullRevision, end: FullRevision) -> impl Iterator<Item = IndexedBlock> {
        let start = self.find_block(from).map_or(from, |(first, _)| first);
        let mut rest = Bound::Included(start);
        std::iter::from_fn(move || {
            let index = self.index.read();
            let (first, indexed) = index.iter_from(rest).next().filter(|(first, _)| **first < end)?;
            rest = Bound::Excluded(*first);
            Some((*first, indexed.location))
        })
    }

    /// The block that may hold `at`, or else the first block after it. Also returns the first revision
    /// of the next block.
    fn block_and_successor(&self, at: FullRevision) -> Option<(IndexedBlock, Option<FullRevision>)> {
        let index = self.index.read();
        let (first, indexed) = index.at_or_before(at).or_else(|| index.iter_from(Bound::Unbounded).next())?;
        let following = index.iter_from(Bound::Excluded(*first)).next().map(|(following, _)| *following);
        Some(((*first, indexed.location), following))
    }

    fn missing_block_error(&self, at: FullRevision) -> Error {
        let detail = "a block that the index names is missing".to_owned();
        Error::Damaged { place: format!("{}, revision {}", self.directory.display(), at.main), detail }
    }
}
