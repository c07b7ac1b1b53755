//! Reads changes by revision. The block index locates the block, which holds either the key-value pair or its extent.
//! The writer thread may replace a block after the index lookup; the reader then repeats the lookup. This module owns
//! no state. It only modifies the cache, and records corruption that it finds.

use std::ops::Bound;

use bytes::Bytes;

use super::super::{Error, PairSlice, StoredChange, VisitPair, checksum, locate_damage};
use super::Blocks;
use super::block::{Block, BlockEntry, Pair};
use super::cache::{BlockRef, IndexedBlock, MAX_UNCOUNTED_REFS};
use super::files::Extent;
use super::rows::{self, BlockLocation};
use crate::base::ids::FullRevision;

/// Maximum total size of adjacent blocks that are read with one system call.
const MAX_ADJACENT_BYTES: u32 = 256 << 10;
/// While reading many blocks, check only one block in this many for being absent from the page cache, because the check
/// costs a system call.
const PROBE_INTERVAL: usize = 16;

/// The bytes of several adjacent blocks in a file, fetched with one read.
#[derive(Default)]
struct AdjacentBlocks {
    extent: Extent,
    bytes: Bytes,
}

impl AdjacentBlocks {
    /// Returns the bytes of `block`, if it lies within the range that was read.
    fn slice(&self, block: Extent) -> Option<Bytes> {
        let start = block.start.checked_sub(self.extent.start)? as usize;
        let end = start + block.length as usize;
        (block.file == self.extent.file && end <= self.bytes.len()).then(|| self.bytes.slice(start..end))
    }
}

impl Blocks {
    /// Looks up the block that may hold revision `at`.
    pub(super) fn find_block(&self, at: FullRevision) -> Option<IndexedBlock> {
        self.index.read().at_or_before(at).map(|(first, indexed)| (*first, indexed.location))
    }

    /// Looks up the block that may hold revision `at`. Also returns its contents if it is cached and reaches `at`.
    pub(super) fn find_cached(&self, at: FullRevision) -> Option<(IndexedBlock, Option<BlockRef>)> {
        let index = self.index.read();
        let (first, indexed) = index.at_or_before(at)?;
        let cached = indexed.cached_block(at).map(|(block, _)| block);
        cached.iter().for_each(|block| block.mark_read());
        Some(((*first, indexed.location), cached))
    }

    /// Loads an uncached block in order to read the change at `at`. Returns `None` if the block no longer exists. A
    /// block in a file may be cached only if `fills_cache` is set.
    pub(super) fn read_uncached(
        &self,
        found: IndexedBlock,
        at: FullRevision,
        fills_cache: bool,
    ) -> Result<Option<BlockRef>, Error> {
        let Some(block) = self.load(found, |block| block.find(at).is_some())? else {
            return Ok(None);
        };
        // Always cache blocks stored in rows. They are the newest, and while the database is being reopened, they can
        // only be read from the cache.
        let is_cached = found.1 == BlockLocation::Row || fills_cache && self.cache.admits(found.0);
        Ok(Some(if is_cached { self.cache.insert(&self.index, found, block) } else { block.into() }))
    }

    /// Loads the uncached block that may hold `wanted[0]`. Adjacent blocks that hold other revisions of the sorted
    /// `wanted` are fetched with the same read, and kept in `adjacent` for later calls.
    fn read_with_adjacent(
        &self,
        found: IndexedBlock,
        wanted: &[FullRevision],
        fills_cache: bool,
        adjacent: &mut AdjacentBlocks,
    ) -> Result<Option<BlockRef>, Error> {
        let (first, at) = (found.0, wanted[0]);
        if let BlockLocation::File(extent, _) = found.1 {
            if adjacent.slice(extent).is_none() {
                let combined = self.adjacent_extent(first, extent, wanted);
                if combined != extent
                    && let Ok(bytes) = self.files.read(combined)
                {
                    *adjacent = AdjacentBlocks { extent: combined, bytes: bytes.into() };
                }
            }
            let block = adjacent.slice(extent).and_then(|bytes| Block::decode_owned(first, bytes).ok());
            if let Some(block) = block.filter(|block| block.covers(at)) {
                let is_cached = fills_cache && self.cache.admits(first);
                return Ok(Some(if is_cached {
                    self.cache.insert(&self.index, found, block.detached())
                } else {
                    block.into()
                }));
            }
        }
        // Read the block alone: no adjacent block is wanted, or the block is in a row, or it was replaced concurrently.
        self.read_uncached(found, at, fills_cache)
    }

    /// Extends a block's `extent` over the following blocks that should be read with it. Each of them must be adjacent
    /// in the file, uncached, and a possible holder of a revision in the sorted `wanted`.
    pub(super) fn adjacent_extent(
        &self,
        first: FullRevision,
        extent: Extent,
        wanted: &[FullRevision],
    ) -> Extent {
        let (mut combined, mut rest) = (extent, wanted);
        let index = self.index.read();
        let mut later = index.iter_from(Bound::Excluded(first)).peekable();
        while let Some((next, indexed)) = later.next()
            && let BlockLocation::File(extent, _) = indexed.location
        {
            rest = &rest[rest.partition_point(|at| at < next)..];
            let is_wanted =
                rest.first().is_some_and(|at| later.peek().is_none_or(|(following, _)| at < *following));
            match combined.followed_by(extent) {
                Some(longer) if is_wanted && longer.length <= MAX_ADJACENT_BYTES && !indexed.is_cached() => {
                    combined = longer;
                }
                _ => break,
            }
        }
        combined
    }

    /// Loads a block, bypassing the cache. Returns `None` if it no longer exists. After a failed database write, a
    /// block stored in a row is returned at once only if `is_wanted` accepts it; see `BlockRows::read`.
    pub(super) fn load(
        &self,
        (first, location): IndexedBlock,
        is_wanted: impl Fn(&Block) -> bool,
    ) -> Result<Option<Block>, Error> {
        let loaded = match location {
            BlockLocation::File(extent, _) => self.load_from_file(first, extent),
            BlockLocation::Row => {
                let is_wanted = |row: &[u8]| match rows::decode_location(row) {
                    Ok(BlockLocation::Row) => Block::decode(first, row).is_ok_and(|block| is_wanted(&block)),
                    decoded => decoded.is_ok(),
                };
                let row = self.rows.read(&rows::key(first), &is_wanted);
                let Some(row) = row.inspect_err(|fault| self.record_failed_read(first, fault))? else {
                    return Ok(None);
                };
                match locate_damage(&self.directory, rows::decode_location(&row))? {
                    BlockLocation::Row => locate_damage(&self.directory, Block::decode_owned(first, row)),
                    // The block has just moved from its row to a file, and the index is not updated yet. If it has
                    // moved again since, this read fails and the block counts as gone.
                    BlockLocation::File(extent, _) => return Ok(self.load_from_file(first, extent).ok()),
                }
            }
        };
        match loaded {
            Ok(block) => Ok(Some(block)),
            // Not corruption: the block was replaced concurrently, and its space was freed.
            Err(_) if self.index.read().get(first).is_none_or(|indexed| indexed.location != location) => {
                Ok(None)
            }
            Err(fault) => {
                self.record_failed_read(first, &fault);
                Err(fault)
            }
        }
    }

    /// Returns a block's location according to its database row, or `None` if it has no row.
    pub(super) fn location_in_rows(&self, first: FullRevision) -> Result<Option<BlockLocation>, Error> {
        let row = self.rows.read(&rows::key(first), &|_| true)?;
        row.map(|row| locate_damage(&self.directory, rows::decode_location(&row))).transpose()
    }

    pub(super) fn load_from_file(&self, first: FullRevision, extent: Extent) -> Result<Block, Error> {
        locate_damage(&self.directory, Block::decode_owned(first, self.files.read(extent)?))
    }

    /// Returns the change for `entry`, loading its key-value pair if that is external. Returns `None` if the change was
    /// removed concurrently.
    pub(super) fn load_change(&self, entry: BlockEntry) -> Result<Option<StoredChange>, Error> {
        let (at, extent) = (entry.at, entry.extent());
        let fault = match self.resolve_pair(entry) {
            Ok(change) => return Ok(Some(change)),
            Err(fault) => fault,
        };
        // Reading a large pair failed. Since its block was loaded, the cleaner may have moved the pair, or a compaction
        // may have removed it. The failure is corruption only if the current block still references the same extent.
        let current = loop {
            let found = self.find_block(at);
            let block = found.map(|found| self.load(found, |_| true)).transpose()?.flatten();
            // Retry if the block moved again while it was being loaded.
            if self.find_block(at) == found {
                break block.and_then(|block| Some(block.entry(block.find(at)?)));
            }
        };
        match current {
            Some(current) if current.extent() == extent => {
                self.record_failed_read(at, &fault);
                Err(fault)
            }
            // The pair was moved to another location.
            Some(current) => self.resolve_pair(current).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the change for `entry`, loading its key-value pair if that is external. Fails if the pair is moved or
    /// removed concurrently.
    pub(super) fn resolve_pair(&self, entry: BlockEntry) -> Result<StoredChange, Error> {
        let BlockEntry { at, tombstone, pair } = entry;
        let pair = match pair {
            Pair::Inline(pair) => pair,
            Pair::External(extent) => {
                let name = || format!("the key-value pair at revision {}.{}", at.main, at.sub);
                locate_damage(&self.directory, checksum::check_owned(self.files.read(extent)?.into(), name))?
            }
        };
        Ok(StoredChange { at, tombstone, pair })
    }

    /// Implements `Store::visit_ascending`, looking up each block only once for all wanted changes in it.
    pub fn visit_ascending(
        &self,
        wanted: &[FullRevision],
        fills_cache: bool,
        visit: &mut VisitPair<'_>,
    ) -> Result<(), Error> {
        let (mut rest, mut adjacent) = (wanted, AdjacentBlocks::default());
        let mut blocks = Vec::with_capacity(MAX_UNCOUNTED_REFS);
        let (mut loads, mut reads_ahead) = (0, false);
        while let Some(first) = rest.first() {
            rest = self.find_all_cached(rest, &mut blocks);
            if blocks.is_empty() {
                let found = self.find_block(*first);
                loads += 1;
                if loads % PROBE_INTERVAL == 2
                    && !reads_ahead
                    && found.is_some_and(|found| self.is_outside_page_cache(found.1))
                {
                    self.read_ahead_for(rest);
                    reads_ahead = true;
                }
                let block =
                    found.map(|found| self.read_with_adjacent(found, rest, fills_cache, &mut adjacent));
                let Some(block) = block.transpose()?.flatten() else {
                    // The change does not exist, or its block was replaced concurrently. A single read handles both
                    // cases.
                    visit_change(visit, self.read(*first)?);
                    rest = &rest[1..];
                    continue;
                };
                let in_block = rest.partition_point(|at| block.covers(*at)).max(1);
                blocks.push((block, &rest[..in_block]));
                rest = &rest[in_block..];
            }
            for (block, in_block) in blocks.drain(..) {
                self.visit_in_block(&block, in_block, visit)?;
            }
        }
        Ok(())
    }

    /// Looks up cached blocks for a prefix of the sorted `wanted`, and adds each to `blocks` with the revisions that it
    /// covers. Returns the remaining revisions. Blocks are rarely in the CPU cache, and looking up several at once lets
    /// their memory accesses overlap.
    fn find_all_cached<'a>(
        &self,
        wanted: &'a [FullRevision],
        blocks: &mut Vec<(BlockRef, &'a [FullRevision])>,
    ) -> &'a [FullRevision] {
        let (index, mut rest) = (self.index.read(), wanted);
        while blocks.len() < MAX_UNCOUNTED_REFS
            && let Some(at) = rest.first()
            && let Some((_, indexed)) = index.at_or_before(*at)
            && let Some((block, last)) = indexed.cached_block(*at)
        {
            let (in_block, later) = rest.split_at(rest.partition_point(|at| *at <= last));
            blocks.push((block, in_block));
            rest = later;
        }
        drop(index);
        blocks.iter().for_each(|(block, _)| block.mark_read());
        rest
    }

    /// Visits the changes in `wanted`, which is sorted and is expected to lie within `block`.
    fn visit_in_block(
        &self,
        block: &Block,
        wanted: &[FullRevision],
        visit: &mut VisitPair<'_>,
    ) -> Result<(), Error> {
        let mut before = None;
        for at in wanted {
            before = block.find_after(before, *at);
            match before.map(|position| (position, block.pair(position))) {
                Some((_, Some(pair))) => visit(Some(pair)),
                Some((position, None)) => visit_change(visit, self.load_change(block.entry(position))?),
                // The change does not exist, or its block was replaced concurrently. A single read handles both cases.
                None => visit_change(visit, self.read(*at)?),
            }
        }
        Ok(())
    }
}

fn visit_change(visit: &mut VisitPair<'_>, change: Option<StoredChange>) {
    visit(change.as_ref().map(|change| PairSlice::alone(&change.pair)));
}
