//! Writes of blocks. Changes are packed into blocks, closed blocks go to files, and a `RowBatch` gets the rows. The
//! caller writes the rows and then publishes the blocks to readers. If the batch cannot become durable, the caller
//! rolls them back.

use std::collections::BTreeSet;

use super::super::row_batch::RowBatch;
use super::super::{Error, StoredChange, checksum};
use super::block::{self, BlockEntry, MAX_PAIR_BYTES, MIN_BYTES_IN_FILE};
use super::cache::IndexEntry;
use super::files::Extent;
use super::rows::{self, BlockLocation};
use super::{BlockIndex, Blocks, pair_summary, summary};
use crate::base::ids::FullRevision;

/// The newest block until it is full. Each store batch writes it again.
#[derive(Clone, Default)]
pub struct OpenBlock {
    pub(super) entries: Vec<BlockEntry>,
    /// Their part of `BLOCK_BYTES`.
    pub(super) fill: usize,
}

impl OpenBlock {
    /// The open block after a step of the cleaner. If that has rewritten it, new changes begin another one.
    pub fn after_cleaning(&self, moved: &BlockChanges) -> Self {
        let first = self.entries.first().map(|entry| entry.at);
        if moved.added.iter().any(|block| Some(block.first) == first) {
            Self::default()
        } else {
            self.clone()
        }
    }

    /// Adds the changes of a store batch, and begins new blocks as they fill up. `pairs` holds the extents of large
    /// pairs. Returns the blocks to write.
    pub fn add(&mut self, changes: &[StoredChange], pairs: &[Extent]) -> Vec<NewBlock> {
        let (mut blocks, mut pairs) = (Vec::new(), pairs.iter());
        for change in changes {
            let external = if change.pair.len() > MAX_PAIR_BYTES { pairs.next() } else { None };
            let entry = BlockEntry::from_change(change, external.copied());
            self.fill += entry.fill();
            let is_full = entry.ends_block(self.fill);
            self.entries.push(entry);
            if is_full {
                blocks.extend(NewBlock::from_entries(&self.entries, false));
                self.entries.clear();
                self.fill = 0;
            }
        }
        if !changes.is_empty() {
            blocks.extend(NewBlock::from_entries(&self.entries, true));
        }
        blocks
    }
}

/// A new block. It replaces the one with the same first revision, if there is one.
pub struct NewBlock {
    first: FullRevision,
    bytes: Vec<u8>,
    /// A start reads this instead of the block. Only blocks in files have one.
    summary: Option<Vec<u8>>,
    /// The next store batch writes the block again.
    is_open: bool,
}

impl NewBlock {
    /// A block with these changes, if there are any.
    fn from_entries(entries: &[BlockEntry], is_open: bool) -> Option<Self> {
        let first = entries.first()?.at;
        let mut block = Self { first, bytes: block::encode(entries), summary: None, is_open };
        if block.is_stored_in_file() {
            block.summary = summary::encode(entries, block.bytes.len());
        }
        Some(block)
    }

    /// Packs changes into full blocks. A large pair begins its own, so that readers of its neighbours do not load it.
    pub(super) fn pack(entries: &[BlockEntry]) -> impl Iterator<Item = Self> {
        let mut filled = 0;
        let blocks = entries.chunk_by(move |entry, next| {
            filled += entry.fill();
            let ends_block = entry.ends_block(filled) || next.fill() > MAX_PAIR_BYTES;
            filled = if ends_block { 0 } else { filled };
            !ends_block
        });
        blocks.filter_map(|entries| Self::from_entries(entries, false))
    }

    /// The open block is soon replaced, which costs less in a row. Closed blocks would make the database large, and
    /// each compaction would rewrite its pages.
    fn is_stored_in_file(&self) -> bool {
        !self.is_open
    }
}

/// The blocks that a batch changes.
#[derive(Default)]
pub struct BlockChanges {
    pub added: Vec<NewBlock>,
    pub removed: Vec<FullRevision>,
    /// Extents of the large pairs that were written for the batch.
    pub pairs: Vec<Extent>,
    /// Extents of the large pairs that the batch removes.
    pub dropped: Vec<Extent>,
    /// Blocks that stay at their extents, while their outlines move. An unreadable outline is dropped.
    pub summaries: Vec<(FullRevision, Extent, Option<Vec<u8>>)>,
}

/// The same after they were written, with everything to publish them or to undo that.
pub struct WrittenBlocks {
    added: Vec<(FullRevision, BlockLocation)>,
    removed: Vec<FullRevision>,
    /// Previous locations of the removed and replaced blocks.
    replaced: Vec<(FullRevision, BlockLocation)>,
    /// Extents to free if the batch is rolled back.
    new_extents: Vec<Extent>,
    /// Extents to free once the batch is durable.
    old_extents: Vec<Extent>,
}

impl WrittenBlocks {
    /// Whether blocks were removed. The index must then be locked from before the rows are written until `publish`.
    /// Otherwise it can be locked later, because no reader asks for new revisions before they are published.
    pub fn removes_blocks(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Makes the index agree with the written rows.
    pub fn publish(&self, index: &mut BlockIndex) {
        remove_from_index(index, self.removed.iter());
        add_to_index(index, &self.added);
    }

    /// Makes the index agree with the rows from before the batch.
    pub fn roll_back(&self, index: &mut BlockIndex) {
        remove_from_index(index, self.added.iter().map(|(first, _)| first));
        add_to_index(index, &self.replaced);
    }
}

impl Blocks {
    /// Writes the pairs that are too large for a block. The caller must free them if their blocks are not written.
    ///
    /// # Errors
    /// `Full`: no pair is kept. I/O errors.
    pub fn write_pairs(&self, changes: &[StoredChange]) -> Result<Vec<Extent>, Error> {
        let large = changes.iter().filter(|change| change.pair.len() > MAX_PAIR_BYTES);
        let sealed: Vec<_> = large.clone().map(|change| checksum::seal(&change.pair)).collect();
        let extents = self.write_to_files(&sealed.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        extents.iter().zip(large).for_each(|(extent, change)| self.files.record_pair(*extent, change.at));
        Ok(extents)
    }

    /// Writes those new blocks to files that belong there. They are durable after `sync`.
    ///
    /// # Errors
    /// `Full`: no block is kept. I/O errors.
    pub fn write_blocks(&self, blocks: &[NewBlock]) -> Result<Vec<Extent>, Error> {
        let closed = blocks.iter().filter(|block| block.is_stored_in_file());
        self.write_to_files(&closed.map(|block| block.bytes.as_slice()).collect::<Vec<_>>())
    }

    fn write_to_files(&self, all: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        if all.is_empty() { Ok(Vec::new()) } else { self.files.write(all) }
    }

    /// Makes all blocks and pairs in files durable.
    ///
    /// # Errors
    /// I/O errors.
    pub fn sync(&self) -> Result<(), Error> {
        self.files.sync()
    }

    /// Begins to write blocks in files to the device, without waiting.
    pub fn start_writeback(&self) {
        self.files.start_block_writeback();
    }

    /// Adds the rows of changed blocks to a batch. `extents` is the result of `write_blocks`.
    pub fn add_rows(
        &self,
        changes: BlockChanges,
        extents: Vec<Extent>,
        batch: &mut RowBatch,
    ) -> WrittenBlocks {
        let BlockChanges {
            added: blocks,
            removed,
            pairs: mut new_extents,
            dropped: mut old_extents,
            summaries: mut in_files,
        } = changes;
        for first in &removed {
            batch.remove(rows::key(*first), MIN_BYTES_IN_FILE);
        }
        pair_summary::remove(&old_extents, batch);
        let unmoved: BTreeSet<_> = in_files.iter().map(|(_, block, _)| *block).collect();
        let (mut extents, mut added) = (extents.into_iter(), Vec::new());
        for mut block in blocks {
            if block.is_stored_in_file()
                && let Some(extent) = extents.next()
            {
                block.summary.iter_mut().for_each(|summary| summary::set_block(summary, extent));
                in_files.push((block.first, extent, block.summary));
            } else {
                batch.put(rows::key(block.first), block.bytes);
                added.push((block.first, BlockLocation::Row));
            }
        }
        let summaries: Vec<_> = in_files.iter().filter_map(|(_, _, summary)| summary.as_deref()).collect();
        let mut summaries = self.write_summaries(&summaries).into_iter();
        for (first, block, summary) in in_files {
            let summary = summary.and_then(|_| summaries.next());
            batch.put(rows::key(first), rows::encode_location(block, summary));
            added.push((first, BlockLocation::File(block, summary)));
        }
        added.sort_unstable_by_key(|(first, _)| *first);
        let replaced: Vec<_> = {
            let index = self.index.read();
            let first_revisions: BTreeSet<_> = added.iter().map(|(first, _)| first).chain(&removed).collect();
            first_revisions
                .into_iter()
                .filter_map(|first| Some((*first, index.get(*first)?.location)))
                .collect()
        };
        for (extents, blocks) in [(&mut new_extents, &added), (&mut old_extents, &replaced)] {
            extents.extend(
                blocks
                    .iter()
                    .flat_map(|(_, location)| location.extents())
                    .filter(|candidate| !unmoved.contains(candidate)),
            );
        }
        WrittenBlocks { added, removed, replaced, new_extents, old_extents }
    }

    /// A start can do without outlines, so a failed write does not fail the batch. It returns no extents.
    fn write_summaries(&self, summaries: &[&[u8]]) -> Vec<Extent> {
        if summaries.is_empty() {
            return Vec::new();
        }
        let written = self.files.write_summaries(summaries).inspect_err(|error| {
            tracing::debug!(%error, "cannot write the outlines of blocks");
        });
        written.unwrap_or_default()
    }

    /// Whether the database holds the rows of these blocks. The first block that was moved or removed shows this.
    /// `false` without such a block: the batch is then written again, which does no harm.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn rows_were_written(&self, written: &WrittenBlocks) -> Result<bool, Error> {
        let WrittenBlocks { added, removed, replaced, .. } = written;
        if let Some((first, location)) = added.iter().find(|block| !replaced.contains(block)) {
            return Ok(self.location_in_rows(*first)? == Some(*location));
        }
        let is_added = |first: &FullRevision| added.iter().any(|(added, _)| added == first);
        match removed.iter().find(|first| !is_added(first)) {
            Some(gone) => Ok(self.location_in_rows(*gone)?.is_none()),
            None => Ok(false),
        }
    }

    /// Leaves data in files that no row names to the cleaner.
    pub fn free(&self, unused: &[Extent]) {
        self.files.free(unused);
    }

    /// Frees what was written for a batch that was rolled back.
    pub fn free_new(&self, written: &WrittenBlocks) {
        self.files.free(&written.new_extents);
    }

    /// Frees what a durable batch has replaced or removed.
    pub fn free_old(&self, written: &WrittenBlocks) {
        self.files.free(&written.old_extents);
    }
}

fn remove_from_index<'a>(index: &mut BlockIndex, first_revisions: impl Iterator<Item = &'a FullRevision>) {
    for first in first_revisions {
        index.remove(*first);
    }
}

/// Adds blocks without their cached contents, which may be outdated.
fn add_to_index(index: &mut BlockIndex, blocks: &[(FullRevision, BlockLocation)]) {
    for (first, location) in blocks {
        index.insert(*first, IndexEntry::new(*location));
    }
}
