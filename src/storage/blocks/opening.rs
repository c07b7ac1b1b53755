//! Reads all blocks at startup to build the block index. If a block has a summary (a copy without values), only the
//! summary is read. The values are verified later, by a scan while the store is in use. This module owns no state.

use super::super::checksum::CHECKSUM_BYTES;
use super::super::{Error, OutlinedChange, VisitChange, locate_damage};
use super::batch::OpenBlock;
use super::block::{Block, BlockEntry};
use super::cache::{IndexEntry, IndexedBlock};
use super::rows::{self, BlockLocation};
use super::{BlockIndex, Blocks, summary};

/// Startup reads this many bytes of large key-value pairs in full, even if they have summaries. That takes
/// milliseconds, and lets a small store with corrupt pairs be rejected or replaced before it serves.
const VERIFIED_PAIR_BYTES: u64 = 4 << 20;
/// Startup collects the database rows of blocks until they and the blocks' summaries (copies without values) need this
/// much memory, and then reads those summaries together. It does so because summaries that were moved to reclaim file
/// space are no longer in row order.
const GROUP_BYTES: usize = 4 << 20;
/// Estimated memory overhead of each row collected at startup, in addition to its data.
const GROUP_ROW_BYTES: usize = 200;

impl Blocks {
    /// Builds the block index, and calls `visit` for every change in revision order. Detects all missing files and
    /// extents, but detects corruption only in the data that it reads.
    pub(super) fn read_index(&self, visit: &mut VisitChange<'_>) -> Result<BlockIndex, Error> {
        let (mut index, mut extents) = (BlockIndex::default(), Vec::new());
        let mut budget = if self.files.has_corruption_marker { u64::MAX } else { VERIFIED_PAIR_BYTES };
        self.visit_rows(&mut |(first, mut location), bytes| {
            let block = match &mut location {
                BlockLocation::Row => Block::decode_owned(first, bytes),
                BlockLocation::File(block, summary) => {
                    extents.push(*block);
                    // Block summaries (copies without values) are not fsynced, so after a power failure this one may be
                    // garbage. Read the block itself in that case.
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

    /// Visits all blocks in revision order. `visit` receives the block's bytes if it is stored in its row, and its
    /// summary otherwise. The bytes are empty if the summary is missing.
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

    /// Visits a change whose key-value pair is stored outside its block. Reads the whole pair until the bytes in
    /// `budget` are used up, and afterwards only its summary (a copy without the value), if it has one.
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

    /// Removes the marker file that recorded earlier corruption and made this startup read all values. Call it only
    /// after the startup checks have passed.
    pub fn clear_corruption_marker(&self) {
        self.files.clear_corruption_marker();
    }

    /// Loads the newest block so that more changes can be added to it. Returns an empty block if the newest one is
    /// full.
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
