//! Stores revisions in blocks. A *block* is a run of consecutive changes with one checksum. The newest block is *open*
//! for more changes and is stored in a database row. *Closed* blocks are stored in block files, and their rows only
//! hold their *extents* (file, offset and length). A *summary* is a copy of a block without the values, which speeds up
//! startup.
//!
//! This module owns the block files, the block index and the cache. Its only access to the database is to read rows
//! through `BlockRows` and to add rows to a `RowBatch`. One thread writes, and any thread may read.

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
use block::{BlockEntry, Pair};
use cache::{BlockCache, IndexedBlock};
pub use compaction::CompactedSlice;
pub use emptying::Emptying;
use files::BlockFiles;
pub use files::{Extent, FileUsage};
pub use index::BlockIndex;
pub use pair_summary::add_pair_summaries;
use recent::RecentBlocks;

/// Maximum attempts to read a change while the writer thread keeps replacing its block.
const MAX_READ_TRIES: usize = 8;
/// Maximum attempts to read each block during a scan. The limit is high because a concurrent compaction may keep
/// replacing the blocks that the scan reaches.
const MAX_SCAN_TRIES: usize = 1000;

/// A scan yields the CPU after this many bytes of key-value pairs, which take about 0.1 ms to read and process.
const SCAN_BYTES_PER_YIELD: usize = 64 << 10;
/// A smaller pair counts as this size towards a scan's next yield, because each change also has a fixed cost.
const MIN_SCANNED_BYTES: usize = 256;

/// Read access to the database rows that hold blocks or their locations.
pub trait BlockRows: Send + Sync {
    /// Returns the value of a row. After a failed write, the database may show rows that never reached the disk. In
    /// that state, only a row that satisfies `is_wanted` is returned at once; for any other result, the call waits
    /// until the database is reopened.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    fn read(&self, key: &[u8], is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Option<Bytes>, Error>;

    /// Calls `visit` with the key and value of each row whose key starts with `prefix`, in key order.
    ///
    /// # Errors
    /// `Damaged`, I/O errors, and errors returned by `visit`.
    fn visit(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<(), Error>;
}

/// Holds all revisions of a store, packed into blocks.
pub struct Blocks {
    /// The store's directory, used in error messages.
    directory: PathBuf,
    rows: Arc<dyn BlockRows>,
    files: BlockFiles,
    cache: BlockCache,
    /// Maps each block's first revision to its location. The lock is held for a few lookups, for part of an eviction
    /// scan, or while writing a batch that removes blocks.
    index: RwLock<BlockIndex>,
    recent: RecentBlocks,
    /// The revision and time at which a reader hit corruption. Cleared when the writer thread retries that read.
    failed_read: Mutex<Option<(FullRevision, Instant)>>,
}

impl Blocks {
    /// Opens the blocks of the store in `directory`, and calls `visit` for every change in revision order. `files` is
    /// the directory of the block files.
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

    /// Write-locks the block index, so that the caller can publish or roll back written blocks. Readers block until the
    /// guard is dropped.
    pub fn lock_index(&self) -> RwLockWriteGuard<'_, BlockIndex> {
        self.index.write()
    }

    /// Reads the change at revision `at`, if it exists.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        for _ in 0..MAX_READ_TRIES {
            let Some((found, cached)) = self.find_cached(at) else {
                return Ok(None);
            };
            // If the block is gone or lacks the change, it may have been replaced since the index lookup.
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

    /// Visits the changes in `from..to` in ascending order, until `visit` breaks.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let (mut next, mut tries, mut bytes) = (from, 0, 0);
        while next < to {
            let Some(block_and_successor) = self.block_and_successor(next) else {
                return Ok(());
            };
            let block = self.load(block_and_successor.0, |block| block.covers(next))?;
            // The block may have been replaced since the index lookup: it may be gone, or merged with the next block.
            // Retry unless the index is unchanged.
            let Some(block) = block.filter(|_| self.block_and_successor(next) == Some(block_and_successor))
            else {
                tries += 1;
                if tries == MAX_SCAN_TRIES {
                    return Err(self.missing_block_error(next));
                }
                continue;
            };
            tries = 0;
            if bytes >= SCAN_BYTES_PER_YIELD {
                yielding::yield_cpu();
                bytes = 0;
            }
            for position in block.positions_from(next) {
                let change = match block.entry(position) {
                    BlockEntry { at, tombstone, pair: Pair::Inline(pair) } => {
                        StoredChange { at, tombstone, pair }
                    }
                    external => match self.load_change(external)? {
                        Some(change) => change,
                        None => continue,
                    },
                };
                bytes += change.pair.len().max(MIN_SCANNED_BYTES);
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

    /// Runs one step of evicting cached blocks that have not been read recently. See `Store::evict_unread`.
    pub fn evict_unread(&self) -> bool {
        self.cache.evict_unread(&self.index)
    }

    /// Returns the space usage of each block or summary file, by file number.
    pub fn usage(&self) -> BTreeMap<u32, FileUsage> {
        self.files.usage()
    }

    /// Returns the disk space used by all block and summary files.
    pub fn size_on_disk(&self) -> u64 {
        self.files.size_on_disk()
    }

    /// Returns the blocks that may hold changes in `from..end`. The iterator is lazy, so only the blocks that the
    /// caller consumes are looked up.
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

    /// Returns the block that may hold `at` (or the first block, if `at` precedes all blocks), and the first revision
    /// of the following block.
    fn block_and_successor(&self, at: FullRevision) -> Option<(IndexedBlock, Option<FullRevision>)> {
        let index = self.index.read();
        let (first, indexed) = index.at_or_before(at).or_else(|| index.iter_from(Bound::Unbounded).next())?;
        let following = index.iter_from(Bound::Excluded(*first)).next().map(|(following, _)| *following);
        Some(((*first, indexed.location), following))
    }

    fn missing_block_error(&self, at: FullRevision) -> Error {
        let detail = "a block that the index names is missing".to_owned();
        Error::Damaged { location: format!("{}, revision {}", self.directory.display(), at.main), detail }
    }
}
