//! Reads of changes by revision. The index leads to the block, and the block has the pair or its extent. A block may be
//! replaced after the index lookup. This is not an error: the index is then asked again. Owns nothing. It modifies only
//! the cache, and leaves a mark when it finds damage.

use std::ops::Bound;

use bytes::Bytes;

use super::super::{Error, PairSlice, StoredChange, VisitPair, checksum, locate_damage};
use super::Blocks;
use super::block::{Block, BlockEntry, Pair};
use super::cache::{BlockRef, IndexedBlock, MAX_UNCOUNTED_REFS};
use super::files::Extent;
use super::rows::{self, BlockLocation};
use crate::base::ids::FullRevision;

/// Limit for adjacent blocks that are read at once.
const MAX_ADJACENT_BYTES: u32 = 256 << 10;
/// A long read asks for one block in this many whether it is only on the disk, because the question has a cost.
const PROBE_INTERVAL: usize = 16;

/// Adjacent blocks in a file that were read at once.
#[derive(Default)]
struct AdjacentBlocks {
    extent: Extent,
    bytes: Bytes,
}

impl AdjacentBlocks {
    /// The bytes of `block`, if it is one of them.
    fn slice(&self, block: Extent) -> Option<Bytes> {
        let start = block.start.checked_sub(self.extent.start)? as usize;
        let end = start + block.length as usize;
        (block.file == self.extent.file && end <= self.bytes.len()).then(|| self.bytes.slice(start..end))
    }
}

impl Blocks {
    /// The block that may hold `at`.
    pub(super) fn find_block(&self, at: FullRevision) -> Option<IndexedBlock> {
        self.index.read().at_or_before(at).map(|(first, indexed)| (*first, indexed.location))
    }

    /// The same, with the cached block if there is one.
    pub(super) fn find_cached(&self, at: FullRevision) -> Option<(IndexedBlock, Option<BlockRef>)> {
        let index = self.index.read();
        let (first, indexed) = index.at_or_before(at)?;
        let cached = indexed.cached_block(at).map(|(block, _)| block);
        cached.iter().for_each(|block| block.mark_read());
        Some(((*first, indexed.location), cached))
    }

    /// Reads a block that is not cached, to get the change at `at`. Returns `None` if the block is gone.
    /// `fills_cache`: see `Store::visit_ascending`.
    pub(super) fn read_uncached(
        &self,
        found: IndexedBlock,
        at: FullRevision,
        fills_cache: bool,
    ) -> Result<Option<BlockRef>, Error> {
        let Some(block) = self.load(found, |block| block.find(at).is_some())? else {
            return Ok(None);
        };
        // Blocks in rows are always cached, because they are the newest. While the database is reopened, they can only
        // be read from the cache.
        let is_cached = found.1 == BlockLocation::Row || fills_cache && self.cache.admits(found.0);
        Ok(Some(if is_cached { self.cache.insert(&self.index, found, block) } else { block.into() }))
    }

    /// The same for the first revision in `wanted`, which is sorted. Adjacent blocks that hold other wanted changes are
    /// read at the same time.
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
        // The block has no wanted neighbours, is in a row, or was replaced meanwhile.
        self.read_uncached(found, at, fills_cache)
    }

    /// Extent of a block and of the adjacent blocks that should be read with it. Each of these may hold a change in
    /// `wanted`, which is sorted.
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

    /// Loads a block. Returns `None` if it is gone. `is_wanted`: see `BlockRows::read`.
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
                    // The block has just moved to a file, and the index is not updated yet. If it has moved again
                    // since, this read fails.
                    BlockLocation::File(extent, _) => return Ok(self.load_from_file(first, extent).ok()),
                }
            }
        };
        match loaded {
            Ok(block) => Ok(Some(block)),
            // The block was replaced, and its space was freed.
            Err(_) if self.index.read().get(first).is_none_or(|indexed| indexed.location != location) => {
                Ok(None)
            }
            Err(fault) => {
                self.record_failed_read(first, &fault);
                Err(fault)
            }
        }
    }

    /// The location of a block according to its row, unless there is none.
    pub(super) fn location_in_rows(&self, first: FullRevision) -> Result<Option<BlockLocation>, Error> {
        let row = self.rows.read(&rows::key(first), &|_| true)?;
        row.map(|row| locate_damage(&self.directory, rows::decode_location(&row))).transpose()
    }

    pub(super) fn load_from_file(&self, first: FullRevision, extent: Extent) -> Result<Block, Error> {
        locate_damage(&self.directory, Block::decode_owned(first, self.files.read(extent)?))
    }

    /// A change with its pair. Returns `None` if it was removed meanwhile.
    pub(super) fn load_change(&self, entry: BlockEntry) -> Result<Option<StoredChange>, Error> {
        let (at, extent) = (entry.at, entry.extent());
        let fault = match self.resolve_pair(entry) {
            Ok(change) => return Ok(Some(change)),
            Err(fault) => fault,
        };
        // The read of a large pair has failed. The cleaner may have moved it, or a compaction removed it, since its
        // block was loaded. It is damage only if the present block still names the same extent.
        let current = loop {
            let found = self.find_block(at);
            let block = found.map(|found| self.load(found, |_| true)).transpose()?.flatten();
            // The block may have moved once more.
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

    /// A change with its pair, which must not be removed meanwhile.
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

    /// See `Store::visit_ascending`. Each block is looked up once for all wanted changes in it.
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
                    // The change does not exist, or its block was replaced meanwhile.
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

    /// Finds cached blocks for the first revisions in `wanted`, which is sorted. Each block comes with its own part of
    /// them. Returns the rest. These blocks are rarely in the processor's cache. With several at a time, the processor
    /// waits for their memory in parallel.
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

    /// Visits the wanted changes of one block. `wanted` is sorted.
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
                // The change does not exist, or its block was replaced meanwhile.
                None => visit_change(visit, self.read(*at)?),
            }
        }
        Ok(())
    }
}

fn visit_change(visit: &mut VisitPair<'_>, change: Option<StoredChange>) {
    visit(change.as_ref().map(|change| PairSlice::alone(&change.pair)));
}
