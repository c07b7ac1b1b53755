//! Reads the changes of a damaged store. An outline replaces a damaged block. If rows are lost, the block files
//! are searched for data with a right checksum.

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

/// A large pair does not tell its place within its revision. Without its block, it gets a number from here on.
const FIRST_UNKNOWN_SUB: u32 = 1 << 30;
/// The numbers of fields in a pair.
const KEY_FIELD: u32 = 1;
const LAST_FIELD: u32 = 6;

/// The remains of a change.
pub(crate) enum SalvagedChange {
    Intact(StoredChange),
    /// The pair has all fields but the value. A deletion has none anyway.
    WithoutValue(StoredChange),
    /// Any number of changes, from this revision to the next known change. Even their keys are lost.
    Unknown(FullRevision),
}

enum Source<'a> {
    Row(&'a [u8]),
    FoundBlock(Extent),
    FoundPair(Extent),
}

/// The changes of a store, block by block.
pub(crate) struct SalvagedBlocks<'a> {
    store: &'a SalvagedRows,
    logged: &'a LoggedValues,
    /// With their first revisions. The oldest is the last.
    sources: Vec<(FullRevision, Source<'a>)>,
    /// One line for each damaged place that was read.
    pub damage: Vec<String>,
}

impl<'a> SalvagedBlocks<'a> {
    /// The blocks that the rows name.
    pub fn new(store: &'a SalvagedRows, logged: &'a LoggedValues) -> Self {
        let block_rows = store.rows.iter().rev().filter(|(key, _)| key.starts_with(rows::PREFIX));
        let sources =
            block_rows.filter_map(|(key, row)| Some((rows::first_revision(key).ok()?, Source::Row(row))));
        Self { store, logged, sources: sources.collect(), damage: Vec::new() }
    }

    /// Adds all that the files have. Changes may then repeat, and some may be from before a compaction.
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

    /// The changes of the next block, in order.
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

    /// Reads and decodes an extent. If that fails, it tries `repair`.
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

/// The first revision and the length of the block with which these bytes begin.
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

/// The revision and the length of the large pair with which these bytes begin. Only its checksum tells where it ends.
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
