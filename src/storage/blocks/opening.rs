//! Reads the blocks at a start: the outline if a block has one, otherwise the block itself. The remaining data is
//! verified later, by a scan while the store is in use. Owns nothing.

use super::super::checksum::CHECKSUM_BYTES;
use super::super::{Error, OutlinedChange, VisitChange, locate_damage};
use super::batch::OpenBlock;
use super::block::{Block, BlockEntry};
use super::cache::{IndexEntry, IndexedBlock};
use super::rows::{self, BlockLocation};
use super::{BlockIndex, Blocks, summary};

/// A start reads this many bytes of large pairs despite their outlines. That takes milliseconds, and a small store with
/// damage in them is then refused or replaced before it serves.
const VERIFIED_PAIR_BYTES: u64 = 4 << 20;
/// Outlines that have moved are not in the order of their rows. So a start collects rows until they and their outlines
/// take this much memory, and then reads those outlines together.
const GROUP_BYTES: usize = 4 << 20;
/// The memory for each row of a group, besides its data.
const GROUP_ROW_BYTES: usize = 200;

impl Blocks {
    /// Calls `visit` for every change, in order. Missing files and extents are found now. Damage is found only in the
    /// data that is read.
    pub(super) fn read_index(&self, visit: &mut VisitChange<'_>) -> Result<BlockIndex, Error> {
        let (mut index, mut extents) = (BlockIndex::default(), Vec::new());
        let mut budget = if self.files.has_corruption_marker { u64::MAX } else { VERIFIED_PAIR_BYTES };
        self.visit_rows(&mut |(first, mut location), bytes| {
            let block = match &mut location {
                BlockLocation::Row => Block::decode_owned(first, bytes),
                BlockLocation::File(block, summary) => {
                    extents.push(*block);
                    // A power cut may have left anything in the place of an outline.
                    match summary.and_then(|_| summary::decode(first, *block, bytes).ok()) {
                        Some(found) => {
                            if self.files.has_corruption_marker {
                                self.load_from_file(first, *block)?;
                            }
                            extents.extend(*summary);
                            Ok(found)
                        }
                        None => {
                            *summary = None;
                            Block::decode_owned(first, self.files.read(*block)?)
                        }
                    }
                }
            };
            let is_summary = matches!(location, BlockLocation::File(_, Some(_)));
            let block = locate_damage(&self.directory, block)?;
            for location in 0..block.len() {
                if let Some(change) = block.inline_change(location) {
                    visit(if is_summary { summary::split_length(change) } else { change });
                } else {
                    let entry = block.entry(location);
                    extents.extend(entry.extent());
                    self.visit_large_pair(entry, &mut budget, visit)?;
                }
            }
            index.insert(first, IndexEntry::new(location));
            Ok(())
        })?;
        self.files.mark_in_use(extents)?;
        Ok(index)
    }

    /// Visits all blocks in order, each with the bytes of its row or its outline. A missing outline has no bytes.
    fn visit_rows(
        &self,
        visit: &mut dyn FnMut(IndexedBlock, Vec<u8>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let summary_of = |location: BlockLocation| location.extents().nth(1);
        let mut visit_group = |group: &mut Vec<(IndexedBlock, Vec<u8>)>| {
            let mut summaries =
                self.files.read_many(group.iter().filter_map(|(found, _)| summary_of(found.1)).collect());
            group.drain(..).try_for_each(|(found, row)| {
                visit(
                    found,
                    summary_of(found.1).and_then(|summary| summaries.remove(&summary)).unwrap_or(row),
                )
            })
        };
        let (mut group, mut bytes) = (Vec::new(), 0);
        self.rows.visit(rows::PREFIX, &mut |key, row| {
            let first = locate_damage(&self.directory, rows::first_revision(key))?;
            let location = locate_damage(&self.directory, rows::decode_location(row))?;
            bytes +=
                GROUP_ROW_BYTES + summary_of(location).map_or(row.len(), |summary| summary.length as usize);
            group.push((
                (first, location),
                if location == BlockLocation::Row { row.to_vec() } else { Vec::new() },
            ));
            if bytes >= GROUP_BYTES {
                bytes = 0;
                visit_group(&mut group)?;
            }
            Ok(())
        })?;
        visit_group(&mut group)
    }

    /// Reads the whole pair while `budget` has bytes left.
    fn visit_large_pair(
        &self,
        entry: BlockEntry,
        budget: &mut u64,
        visit: &mut VisitChange<'_>,
    ) -> Result<(), Error> {
        let extent = entry.extent().expect("a pair outside its block has an extent");
        self.files.record_pair(extent, entry.at);
        let summary = if *budget == 0 { self.read_pair_summary(entry.at, extent)? } else { None };
        *budget = budget.saturating_sub(extent.length.into());
        let pair_bytes = (extent.length as usize).saturating_sub(CHECKSUM_BYTES);
        match &summary {
            Some(pair) => {
                visit(OutlinedChange { at: entry.at, tombstone: entry.tombstone, pair, pair_bytes })
            }
            None => visit((&self.resolve_pair(entry)?).into()),
        }
        Ok(())
    }

    /// Removes the mark of damage that has made this start read all values. For a start that was accepted.
    pub fn clear_corruption_marker(&self) {
        self.files.clear_corruption_marker();
    }

    /// The newest block, unless it is full.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn open_block(&self) -> Result<OpenBlock, Error> {
        let last = self.index.read().last().map(|(first, indexed)| (*first, indexed.location));
        let block = last.map(|last| self.load(last, |_| true)).transpose()?.flatten();
        let open = block.filter(|block| !block.entry(block.len() - 1).ends_block(block.fill()));
        let open = open.map(|block| OpenBlock { entries: block.entries().collect(), fill: block.fill() });
        Ok(open.unwrap_or_default())
    }
}
