//! Reads the changes of a corrupt store for `decklog rescue`. If a block is corrupt, its summary (which lacks the
//! values) is used instead. If database rows are lost, the block files are searched for data with a valid checksum.

mod repair;

use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::super::checksum::{self, CHECKSUM_BYTES};
use super::super::disk::io_error;
use super::super::salvage::{ReadableBytes, SalvagedRows, list_names};
use super::super::{Error, StoredChange, locate_damage};
use super::block::{self, Block, BlockEntry, MAX_PAIR_BYTES, Pair};
use super::files::{Extent, file_name};
use super::rows::{self, BlockLocation};
use super::{pair_summary, summary};
use crate::base::ids::FullRevision;
use crate::wire::KeyValue;

pub(crate) use repair::LoggedValues;

/// First sub revision assigned to large key-value pairs that are found without their block. Such a pair contains only
/// its main revision.
const FIRST_UNKNOWN_SUB: u32 = 1 << 30;
/// The first and last protobuf field numbers of `mvccpb.KeyValue`.
const KEY_FIELD: u32 = 1;
const LAST_FIELD: u32 = 6;

/// What could be recovered of a change.
pub(crate) enum SalvagedChange {
    Intact(StoredChange),
    /// The value is lost, but all other fields of the key-value pair are intact. A tombstone is complete, because it
    /// has no value.
    WithoutValue(StoredChange),
    /// An unknown number of changes, from this revision to the next known change, are lost entirely, including their
    /// keys.
    Unknown(FullRevision),
}

enum Source<'a> {
    Row(&'a [u8]),
    FoundBlock(Extent),
    FoundPair(Extent),
}

/// Reads the changes of a corrupt store, block by block.
pub(crate) struct SalvagedBlocks<'a> {
    store: &'a SalvagedRows,
    logged: &'a LoggedValues,
    /// The blocks and large pairs still to be read, with their first revisions. Sorted newest first, so `pop` returns
    /// the oldest.
    sources: Vec<(FullRevision, Source<'a>)>,
    /// One message for each corruption found so far.
    pub damage: Vec<String>,
}

impl<'a> SalvagedBlocks<'a> {
    /// Creates a reader for the blocks that the salvaged database rows hold or reference.
    pub fn new(store: &'a SalvagedRows, logged: &'a LoggedValues) -> Self {
        let block_rows = store.rows.iter().rev().filter(|(key, _)| key.starts_with(rows::PREFIX));
        let sources =
            block_rows.filter_map(|(key, row)| Some((rows::first_revision(key).ok()?, Source::Row(row))));
        Self { store, logged, sources: sources.collect(), damage: Vec::new() }
    }

    /// Adds every intact block and large pair found in the block files. Changes may then be duplicated, and may include
    /// ones that a compaction had removed.
    pub fn search_files(&mut self) {
        for file in list_names(&self.store.files).iter().filter_map(|name| name.parse().ok()) {
            let path = self.store.files.join(file_name(file));
            match ReadableBytes::read(&path) {
                Ok(found) => self.search(file, found.bytes),
                Err(source) => self.damage.push(io_error(&path, source).to_string()),
            }
        }
        self.sources.sort_by_key(|(first, _)| std::cmp::Reverse(*first));
    }

    /// Returns the changes of the next block in revision order, or `None` after the last block.
    pub fn next_block(&mut self) -> Option<Vec<SalvagedChange>> {
        let (first, source) = self.sources.pop()?;
        let (block, summary) = match source {
            Source::FoundPair(pair) => {
                return Some(vec![self.salvage_change(BlockEntry {
                    at: first,
                    tombstone: false,
                    pair: Pair::External(pair),
                })]);
            }
            Source::FoundBlock(block) => (self.read_block(first, block), None),
            Source::Row(row) => match rows::decode_location(row) {
                Ok(BlockLocation::File(block, summary)) => {
                    (self.read_block(first, block), Some(block).zip(summary))
                }
                in_row => (in_row.and_then(|_| Block::decode(first, row)), None),
            },
        };
        match block {
            Ok(block) => return Some(block.entries().map(|entry| self.salvage_change(entry)).collect()),
            Err(error) => self.damage.push(error.to_string()),
        }
        let summary =
            summary.and_then(|(block, summary)| summary::decode(first, block, self.read(summary).ok()?).ok());
        let Some(summary) = summary else { return Some(vec![SalvagedChange::Unknown(first)]) };
        let changes = (0..summary.len()).map(|position| {
            match summary.inline_change(position).map(summary::split_length) {
                Some(change) => SalvagedChange::WithoutValue(StoredChange {
                    at: change.at,
                    tombstone: change.tombstone,
                    pair: Bytes::copy_from_slice(change.pair),
                }),
                None => self.salvage_change(summary.entry(position)),
            }
        });
        Some(changes.collect())
    }

    fn salvage_change(&mut self, BlockEntry { at, tombstone, pair }: BlockEntry) -> SalvagedChange {
        let extent = match pair {
            Pair::Inline(pair) => return SalvagedChange::Intact(StoredChange { at, tombstone, pair }),
            Pair::External(extent) => extent,
        };
        let files = &self.store.files;
        let name = || format!("{}, the key-value pair at revision {}.{}", files.display(), at.main, at.sub);
        match self
            .read_repaired(extent, LoggedValues::repair_pair, |bytes| checksum::check_owned(bytes, name))
        {
            Ok(pair) => SalvagedChange::Intact(StoredChange { at, tombstone, pair }),
            Err(error) => {
                self.damage.push(error.to_string());
                let row = self.store.rows.get(&pair_summary::key(extent));
                match row.and_then(|row| pair_summary::decode(at, row.clone()).ok()?) {
                    Some(pair) => SalvagedChange::WithoutValue(StoredChange { at, tombstone, pair }),
                    None => SalvagedChange::Unknown(at),
                }
            }
        }
    }

    fn read_block(&mut self, first: FullRevision, extent: Extent) -> Result<Block, Error> {
        let files = &self.store.files;
        self.read_repaired(extent, LoggedValues::repair_block, |bytes| {
            locate_damage(files, Block::decode_owned(first, bytes))
        })
    }

    /// Reads and decodes an extent. If decoding fails, tries to `repair` the bytes using values from the WAL.
    fn read_repaired<T>(
        &mut self,
        extent: Extent,
        repair: fn(&LoggedValues, &Bytes) -> Option<Bytes>,
        decode: impl Fn(Bytes) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let bytes = Bytes::from(self.read(extent)?);
        decode(bytes.clone()).or_else(|error| {
            let Some(repaired) = repair(self.logged, &bytes) else { return Err(error) };
            self.damage.push(format!("{error}; repaired from the WAL"));
            decode(repaired)
        })
    }

    fn read(&self, extent: Extent) -> Result<Vec<u8>, Error> {
        let (path, mut bytes) =
            (self.store.files.join(file_name(extent.file)), vec![0; extent.length as usize]);
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, extent.start.into()));
        read.map(|()| bytes).map_err(|source| io_error(&path, source))
    }

    fn search(&mut self, file: u32, mut rest: Bytes) {
        rest.truncate(u32::MAX as usize);
        let end = rest.len();
        while !rest.is_empty() {
            let extent =
                |length: usize| Extent { file, start: (end - rest.len()) as u32, length: length as u32 };
            let length = if let Some((first, length)) = leading_block(&rest) {
                self.sources.push((first, Source::FoundBlock(extent(length))));
                length
            } else if let Some((revision, length)) = leading_pair(&rest) {
                let at =
                    FullRevision::new(revision, FIRST_UNKNOWN_SUB.saturating_add(self.sources.len() as u32));
                self.sources.push((at, Source::FoundPair(extent(length))));
                length
            } else {
                1
            };
            rest.advance(length);
        }
    }
}

/// Returns the first revision and length of the block at the start of `bytes`, if an intact one is there.
fn leading_block(bytes: &Bytes) -> Option<(FullRevision, usize)> {
    let mut rest = bytes.get(CHECKSUM_BYTES..)?;
    let (mut first, mut last) = (None, FullRevision::default());
    for _ in 0..rest.try_get_u32_le().ok()? {
        last = block::skip_change(&mut rest).filter(|at| *at > last)?;
        first.get_or_insert(last);
    }
    let (first, length) = (first?, bytes.len() - rest.len());
    Block::decode_owned(first, bytes.slice(..length)).ok().map(|_| (first, length))
}

/// Returns the revision and length of the large key-value pair at the start of `bytes`, if an intact one is there. The
/// length is not stored, so the checksum is tried at the end of each field.
fn leading_pair(bytes: &Bytes) -> Option<(i64, usize)> {
    let mut rest = bytes.get(CHECKSUM_BYTES..)?;
    for expected in KEY_FIELD..=LAST_FIELD {
        rest.first().filter(|tag| u32::from(**tag >> 3) == expected)?;
        let (field, kind) = decode_key(&mut rest).ok()?;
        skip_field(kind, field, &mut rest, DecodeContext::default()).ok()?;
        let length = bytes.len() - rest.len();
        if length > MAX_PAIR_BYTES
            && field > KEY_FIELD
            && let Ok(pair) = checksum::check_owned(bytes.slice(..length), String::new)
        {
            return Some((KeyValue::decode(pair).ok()?.mod_revision, length));
        }
    }
    None
}
