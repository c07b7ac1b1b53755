//! Reads the blocks at a start: the outline if a block has one, otherwise the block itself. The remaining data is
//! verified later, by a scan while the store is in use. Owns nothing.

use super::super::checksum::CHECKSUM_BYTES;
use super::super::{Error, OutlinedChange, VisitChange, locate_damage};
use super::batch::OpenBlock;
use super::block::{Block, BlockEntry};
use super::cache::IndexEntry;
use super::files::Extent;
use super::rows::{self, BlockLocation};
use super::{BlockIndex, Blocks, outline};
use crate::base::ids::FullRevision;

/// A start reads this many bytes of large pairs despite their outlines. That takes milliseconds, and a small store with
/// damage in them is then refused or replaced before it serves.
const WHOLE_PAIRS_BYTES: u64 = 4 << 20;

impl Blocks {
    /// Calls `visit` for every change, in order. Missing files and extents are found now. Damage is found only in the
    /// data that is read.
    pub(super) fn read_index(&self, visit: &mut VisitChange<'_>) -> Result<BlockIndex, Error> {
        let (mut index, mut extents) = (BlockIndex::default(), Vec::new());
        let mut budget = if self.files.was_suspect { u64::MAX } else { WHOLE_PAIRS_BYTES };
        self.rows.visit(rows::PREFIX, &mut |key, row| {
            let first = locate_damage(&self.directory, rows::first_revision(key))?;
            let mut place = locate_damage(&self.directory, rows::decode_location(row))?;
            let block = match &mut place {
                BlockLocation::Row => Block::decode(first, row),
                BlockLocation::File(block, outline) => {
                    extents.push(*block);
                    match outline.and_then(|outline| self.read_outline(first, *block, outline)) {
                        Some(found) => {
                            if self.files.was_suspect {
                                self.load_from_file(first, *block)?;
                            }
                            extents.extend(*outline);
                            Ok(found)
                        }
                        None => {
                            *outline = None;
                            Block::decode_owned(first, self.files.read(*block)?)
                        }
                    }
                }
            };
            let is_outline = matches!(place, BlockLocation::File(_, Some(_)));
            let block = locate_damage(&self.directory, block)?;
            for place in 0..block.len() {
                if let Some(change) = block.outlined(place) {
                    visit(if is_outline { outline::split_length(change) } else { change });
                } else {
                    let entry = block.entry(place);
                    extents.extend(entry.extent());
                    self.visit_large_pair(entry, &mut budget, visit)?;
                }
            }
            index.insert(first, IndexEntry::at(place));
            Ok(())
        })?;
        self.files.keep(extents)?;
        Ok(index)
    }

    /// Reads the whole pair while `budget` has bytes left.
    fn visit_large_pair(
        &self,
        entry: BlockEntry,
        budget: &mut u64,
        visit: &mut VisitChange<'_>,
    ) -> Result<(), Error> {
        let extent = entry.extent().expect("a pair outside its block has an extent");
        self.files.note_pair(extent, entry.at);
        let outline = if *budget == 0 { self.read_pair_outline(entry.at, extent)? } else { None };
        *budget = budget.saturating_sub(extent.length.into());
        let pair_bytes = (extent.length as usize).saturating_sub(CHECKSUM_BYTES);
        match &outline {
            Some(pair) => {
                visit(OutlinedChange { at: entry.at, tombstone: entry.tombstone, pair, pair_bytes })
            }
            None => visit((&self.resolve_pair(entry)?).into()),
        }
        Ok(())
    }

    /// Frees the data that no row named at the start. Must be called before the first write.
    ///
    /// # Errors
    /// I/O errors.
    pub fn free_leftovers(&self) -> Result<(), Error> {
        self.files.free_leftovers()
    }

    /// Reads the outline of a block, if it is intact. A power cut may have left anything in its place.
    fn read_outline(&self, first: FullRevision, block: Extent, outline: Extent) -> Option<Block> {
        let read = self.files.read(outline).and_then(|bytes| outline::decode(first, block, bytes));
        read.inspect_err(|error| tracing::debug!(%error, "cannot read the outline of a block")).ok()
    }

    /// The newest block, unless it is full.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn open_block(&self) -> Result<OpenBlock, Error> {
        let last = self.index.read().last().map(|(first, indexed)| (*first, indexed.place));
        let block = last.map(|last| self.load(last, |_| true)).transpose()?.flatten();
        let open = block.filter(|block| !block.entry(block.len() - 1).ends_block(block.fill()));
        let open = open.map(|block| OpenBlock { entries: block.entries().collect(), fill: block.fill() });
        Ok(open.unwrap_or_default())
    }
}
