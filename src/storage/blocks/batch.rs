//! Writes blocks. Changes are packed into blocks, closed blocks are appended to block files, and the resulting database
//! rows are added to a `RowBatch`. The caller writes the rows and then publishes the blocks to readers. If the batch
//! cannot be made durable, the caller rolls the blocks back.

use std::collections::BTreeSet;

use super::super::row_batch::RowBatch;
use super::super::{Error, StoredChange, checksum};
use super::block::{self, BlockEntry, MAX_PAIR_BYTES, MIN_BYTES_IN_FILE};
use super::cache::IndexEntry;
use super::files::Extent;
use super::rows::{self, BlockLocation};
use super::{BlockIndex, Blocks, pair_summary, summary};
use crate::base::ids::FullRevision;

/// The newest block, which accepts changes until it is full. Every store batch with new changes rewrites it.
#[derive(Clone, Default)]
pub struct OpenBlock {
    pub(super) entries: Vec<BlockEntry>,
    /// The bytes that the entries count towards the block size limit. The block is full when this reaches
    /// `BLOCK_BYTES`.
    pub(super) fill: usize,
}

impl OpenBlock {
    /// Returns the open (newest, unfinished) block that remains after the cleaner, which reclaims file space, has moved
    /// the blocks in `moved`. If the open block is among them, it has been closed, so the result is empty.
    pub fn after_cleaning(&self, moved: &BlockChanges) -> Self {
        let first = self.entries.first().map(|entry| entry.at);
        if moved.added.iter().any(|block| Some(block.first) == first) {
            Self::default()
        } else {
            self.clone()
        }
    }

    /// Adds the changes of a store batch, closing the block and starting a new one whenever it is full. `pairs` holds
    /// the file locations of the key-value pairs that are too large for a block, in order. Returns the blocks that must
    /// be written.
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

/// An encoded block to be written. It replaces any existing block with the same first revision.
pub struct NewBlock {
    first: FullRevision,
    bytes: Vec<u8>,
    /// The block without its values, which startup reads instead of the block. Only blocks in files have a summary.
    summary: Option<Vec<u8>>,
    /// Whether this is the newest, unfinished block, which the next store batch rewrites.
    is_open: bool,
}

impl NewBlock {
    /// Encodes a block, or returns `None` if `entries` is empty.
    fn from_entries(entries: &[BlockEntry], is_open: bool) -> Option<Self> {
        let first = entries.first()?.at;
        let mut block = Self { first, bytes: block::encode(entries), summary: None, is_open };
        if block.is_stored_in_file() {
            block.summary = summary::encode(entries, block.bytes.len());
        }
        Some(block)
    }

    /// Packs changes into closed blocks. A large key-value pair starts a new block, so that reading adjacent changes
    /// does not load it.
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

    /// Checks whether the block goes to a block file rather than a database row. The open block is soon replaced, which
    /// is cheaper in a row. Closed blocks in rows would bloat the database, and every compaction would rewrite its
    /// pages.
    fn is_stored_in_file(&self) -> bool {
        !self.is_open
    }
}

/// The blocks that one batch adds, removes or moves.
#[derive(Default)]
pub struct BlockChanges {
    pub added: Vec<NewBlock>,
    pub removed: Vec<FullRevision>,
    /// File locations of the batch's new key-value pairs that are too large to be stored inside a block.
    pub pairs: Vec<Extent>,
    /// File locations of the key-value pairs that the batch removes and that were stored outside their blocks.
    pub dropped: Vec<Extent>,
    /// Blocks that stay in place while their summaries (copies without values) move: first revision, block extent, and
    /// summary. The summary is `None` if it was unreadable, and is then dropped.
    pub summaries: Vec<(FullRevision, Extent, Option<Vec<u8>>)>,
}

/// The block changes of a batch after they were written to files, with everything needed to publish them or roll them
/// back.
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
    /// Checks whether the batch removes blocks. If so, the block index must be locked from before the rows are written
    /// until `publish`, or a reader could find an indexed block whose row is gone. If not, the index can be locked
    /// later, because no reader requests new revisions before they are published.
    pub fn removes_blocks(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Updates the block index to match the written rows, which makes the new blocks visible to readers.
    pub fn publish(&self, index: &mut BlockIndex) {
        remove_from_index(index, self.removed.iter());
        add_to_index(index, &self.added);
    }

    /// Restores the block index to its state before the batch.
    pub fn roll_back(&self, index: &mut BlockIndex) {
        remove_from_index(index, self.added.iter().map(|(first, _)| first));
        add_to_index(index, &self.replaced);
    }
}

impl Blocks {
    /// Writes each key-value pair that is too large for a block to its own extent. The caller must free these extents
    /// if it does not write the blocks that reference them.
    ///
    /// # Errors
    /// `Full`, in which case no pair is kept; I/O errors.
    pub fn write_pairs(&self, changes: &[StoredChange]) -> Result<Vec<Extent>, Error> {
        let large = changes.iter().filter(|change| change.pair.len() > MAX_PAIR_BYTES);
        let sealed: Vec<_> = large.clone().map(|change| checksum::seal(&change.pair)).collect();
        let extents = self.write_to_files(&sealed.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        extents.iter().zip(large).for_each(|(extent, change)| self.files.record_pair(*extent, change.at));
        Ok(extents)
    }

    /// Appends the closed blocks among `blocks` to a block file, and returns their extents. They are durable after
    /// `sync`.
    ///
    /// # Errors
    /// `Full`, in which case no block is kept; I/O errors.
    pub fn write_blocks(&self, blocks: &[NewBlock]) -> Result<Vec<Extent>, Error> {
        let closed = blocks.iter().filter(|block| block.is_stored_in_file());
        self.write_to_files(&closed.map(|block| block.bytes.as_slice()).collect::<Vec<_>>())
    }

    fn write_to_files(&self, all: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        if all.is_empty() { Ok(Vec::new()) } else { self.files.write(all) }
    }

    /// Fsyncs the block files, making all written blocks and large key-value pairs durable.
    ///
    /// # Errors
    /// I/O errors.
    pub fn sync(&self) -> Result<(), Error> {
        self.files.sync()
    }

    /// Starts writeback of newly written blocks to the device, without waiting for it.
    pub fn start_writeback(&self) {
        self.files.start_block_writeback();
    }

    /// Adds the database rows for `changes` to `batch`, and writes the block summaries (copies without values).
    /// `extents` are the file locations of the closed blocks, as returned by `write_blocks`.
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

    /// Writes block summaries (copies without values) and returns their extents. On failure, it returns no extents
    /// instead of failing the batch, because startup works without summaries.
    fn write_summaries(&self, summaries: &[&[u8]]) -> Vec<Extent> {
        if summaries.is_empty() {
            return Vec::new();
        }
        let written = self.files.write_summaries(summaries).inspect_err(|error| {
            tracing::debug!(%error, "cannot write the outlines of blocks");
        });
        written.unwrap_or_default()
    }

    /// Checks whether the database contains the batch that produced `written`. Batches are atomic, so checking the row
    /// of one moved or removed block is enough. Returns `false` if there is no such block; the batch is then written
    /// again, which is harmless.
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

    /// Marks file extents that no database row references as dead, so that their space can be reclaimed.
    pub fn free(&self, unused: &[Extent]) {
        self.files.free(unused);
    }

    /// Marks the file extents written for a rolled-back batch as dead, so that their space can be reclaimed.
    pub fn free_new(&self, written: &WrittenBlocks) {
        self.files.free(&written.new_extents);
    }

    /// Marks the file extents that a batch has replaced or removed as dead, so that their space can be reclaimed. The
    /// batch must be durable.
    pub fn free_old(&self, written: &WrittenBlocks) {
        self.files.free(&written.old_extents);
    }
}

fn remove_from_index<'a>(index: &mut BlockIndex, first_revisions: impl Iterator<Item = &'a FullRevision>) {
    for first in first_revisions {
        index.remove(*first);
    }
}

/// Inserts fresh index entries for the blocks, which drops any cached contents because they may be stale.
fn add_to_index(index: &mut BlockIndex, blocks: &[(FullRevision, BlockLocation)]) {
    for (first, location) in blocks {
        index.insert(*first, IndexEntry::new(*location));
    }
}
