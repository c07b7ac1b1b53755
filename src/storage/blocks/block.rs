//! Blocks: runs of changes that are written and read together. Any bytes can be decoded without a panic. A block is
//! verified once, when it is loaded.
//!
//! ```text
//! checksum u32 | count u32 | changes (main i64, sub u32, flags u8, length u32, pair)
//! ```
//! All numbers are little endian. A new pair above `MAX_PAIR_BYTES` gets an extent of its own in a block
//! file. Its change then has the length of that extent as `length`. Instead of the pair, it has the
//! extent's file and start, each u32.
//!
//! A pair is an encoded `mvccpb.KeyValue`. Flag 1 marks a deletion, whose pair has only its key. Flag 2 marks a pair
//! with an extent of its own. That extent begins with the pair's CRC32C, and `length` includes both.

use std::sync::atomic::{AtomicU8, Ordering};

use bytes::{Buf, BufMut, Bytes};

use super::super::checksum::{self, CHECKSUM_BYTES};
use super::super::{Error, OutlinedChange, PairSlice, StoredChange};
use super::cache::MemoryCharge;
use super::files::Extent;
use crate::base::ids::{FullRevision, Revision};

/// A block of this size is full. The change that fills it usually brings it to just below 16 KiB. For a little more,
/// the allocator would use 20 KiB. With smaller blocks, single reads are cheaper. Ranges of keys that were written in
/// random order are then more expensive.
pub(super) const BLOCK_BYTES: usize = 15 << 10;
/// A pair of this size ends its block. Up to 0.5.0, smaller blocks were stored in rows.
pub(super) const MIN_BYTES_IN_FILE: usize = 8 << 10;
/// Larger new pairs are stored outside their blocks, in extents of their own. The cleaner turns such a
/// pair into a block when it moves it.
pub(super) const MAX_PAIR_BYTES: usize = 32 << 10;

pub(super) const CHANGE_BYTES: usize = 17;
const TOMBSTONE: u8 = 1;
const EXTERNAL: u8 = 2;

/// A change as stored in a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockEntry {
    pub at: FullRevision,
    pub tombstone: bool,
    pub pair: Pair,
}

/// The encoded pair of a change, or its extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pair {
    Inline(Bytes),
    External(Extent),
}

impl BlockEntry {
    /// An entry with its pair in the block, or in an extent if one is given.
    pub fn from_change(change: &StoredChange, external: Option<Extent>) -> Self {
        let pair = external.map_or_else(|| Pair::Inline(change.pair.clone()), Pair::External);
        Self { at: change.at, tombstone: change.tombstone, pair }
    }

    /// Its part of `BLOCK_BYTES`.
    pub fn fill(&self) -> usize {
        match &self.pair {
            Pair::Inline(pair) => fill(pair.len(), false),
            Pair::External(extent) => fill(extent.length as usize, true),
        }
    }

    /// Whether a block that has `fill` with this entry takes no further one. A pair that is worth a block of its own ends
    /// it. Otherwise a compaction that drops one of two such pairs would have to copy the other.
    pub fn ends_block(&self, fill: usize) -> bool {
        fill >= BLOCK_BYTES || matches!(&self.pair, Pair::Inline(pair) if pair.len() >= MIN_BYTES_IN_FILE)
    }

    pub fn extent(&self) -> Option<Extent> {
        match self.pair {
            Pair::External(extent) => Some(extent),
            Pair::Inline(_) => None,
        }
    }
}

/// Large pairs count for 1/64 of their length. A block then has at most about 1 MiB of them. A compaction loads all
/// pairs of a block at once.
fn fill(pair_bytes: usize, is_external: bool) -> usize {
    CHANGE_BYTES + if is_external { pair_bytes / 64 } else { pair_bytes }
}

/// Encodes a block.
pub(super) fn encode(entries: &[BlockEntry]) -> Vec<u8> {
    let bytes: usize = entries.iter().map(BlockEntry::fill).sum();
    let mut out = Vec::with_capacity(CHECKSUM_BYTES + 4 + bytes);
    encode_into(&mut out, entries, |pair, out| out.put_slice(pair));
    out
}

/// Appends a block to `out`. `put_pair` writes each pair that is stored in the block.
pub(super) fn encode_into(
    out: &mut Vec<u8>,
    entries: &[BlockEntry],
    mut put_pair: impl FnMut(&Bytes, &mut Vec<u8>),
) {
    let begin = out.len();
    out.put_u32_le(0);
    out.put_u32_le(u32::try_from(entries.len()).expect("a block has less than 4 G changes"));
    for entry in entries {
        out.put_i64_le(entry.at.main.0);
        out.put_u32_le(entry.at.sub);
        out.put_u8(
            if entry.tombstone { TOMBSTONE } else { 0 } | if entry.extent().is_some() { EXTERNAL } else { 0 },
        );
        match &entry.pair {
            Pair::Inline(pair) => {
                out.put_u32_le(0);
                let pair_begin = out.len();
                put_pair(pair, out);
                let length = u32::try_from(out.len() - pair_begin).expect("a request is below 4 GiB");
                out[pair_begin - 4..pair_begin].copy_from_slice(&length.to_le_bytes());
            }
            Pair::External(Extent { file, start, length }) => {
                out.put_u32_le(*length);
                out.put_u32_le(*file);
                out.put_u32_le(*start);
            }
        }
    }
    checksum::seal_in_place(&mut out[begin..]);
}

/// Advances over one encoded change, and returns its revision. Nothing is verified.
pub(super) fn skip_change(rest: &mut &[u8]) -> Option<FullRevision> {
    let (mut head, data) = rest.split_at_checked(CHANGE_BYTES)?;
    let at = FullRevision { main: Revision(head.get_i64_le()), sub: head.get_u32_le() };
    *rest = data.get(if head.get_u8() & EXTERNAL == 0 { head.get_u32_le() as usize } else { 8 }..)?;
    Some(at)
}

/// A decoded block: its bytes, and where each change is in them.
pub(super) struct Block {
    data: Bytes,
    changes: Vec<ChangePosition>,
    /// Revisions of the first and the last change. These copies save memory accesses, because a page may have its pairs
    /// from hundreds of blocks.
    first: FullRevision,
    last: FullRevision,
    /// One bit for each `EvictionReason`. It is set by a read and cleared by `take_read`.
    read_marks: AtomicU8,
    /// Counts the block's memory for the cache.
    _charge: Option<MemoryCharge>,
}

/// The two reasons to evict unread blocks: the cache is full, or they were unread for long. Each has its own read mark.
/// With a common one, a check for space would make blocks look unread for long.
#[derive(Clone, Copy)]
pub(super) enum EvictionReason {
    Space = 1,
    Age = 2,
}

impl EvictionReason {
    const ALL: u8 = Self::Space as u8 | Self::Age as u8;
}

/// Revision of a change, and where its data begins. The length of the pair is not copied here. It precedes the pair, so
/// a reader of the pair loads it anyway.
struct ChangePosition {
    main: Revision,
    sub: u32,
    /// Offset of the data after the revision.
    start: u32,
}

impl ChangePosition {
    fn at(&self) -> FullRevision {
        FullRevision { main: self.main, sub: self.sub }
    }
}

/// Data of a change after its revision.
struct Change<'a> {
    flags: u8,
    length: u32,
    /// Begins with the pair, or with the file and start of its extent.
    rest: &'a [u8],
}

/// The name of a block in errors.
fn block_name(first: FullRevision) -> String {
    format!("the block of revision {}.{}", first.main, first.sub)
}

impl Block {
    /// Decodes a block without taking its bytes, which are copied.
    ///
    /// # Errors
    /// `Damaged` unless `encode` made them for this first revision.
    pub fn decode(first: FullRevision, row: &[u8]) -> Result<Self, Error> {
        Self::from_bytes(first, checksum::check(row, || block_name(first))?)
    }

    /// The same without a copy.
    ///
    /// # Errors
    /// See `decode`.
    pub fn decode_owned(first: FullRevision, bytes: impl Into<Bytes>) -> Result<Self, Error> {
        Self::from_bytes(first, checksum::check_owned(bytes.into(), || block_name(first))?)
    }

    fn from_bytes(first: FullRevision, data: Bytes) -> Result<Self, Error> {
        let damaged = |detail: &str| Error::Damaged { place: block_name(first), detail: detail.to_owned() };
        let changes =
            Self::positions(&data).ok_or_else(|| damaged("its length does not match its changes"))?;
        let is_ascending = changes.windows(2).all(|pair| pair[0].at() < pair[1].at());
        match (changes.first(), changes.last()) {
            (Some(begin), Some(last)) if is_ascending && begin.at() == first => {
                let last = last.at();
                Ok(Self {
                    data,
                    changes,
                    first,
                    last,
                    read_marks: AtomicU8::new(EvictionReason::ALL),
                    _charge: None,
                })
            }
            _ => Err(damaged("its revisions are out of order")),
        }
    }

    fn positions(data: &Bytes) -> Option<Vec<ChangePosition>> {
        let mut rest = data.as_ref();
        let count = rest.try_get_u32_le().ok()? as usize;
        if count > rest.len() / CHANGE_BYTES {
            return None;
        }
        let mut changes = Vec::with_capacity(count);
        for _ in 0..count {
            let main = rest.try_get_i64_le().ok()?;
            let sub = rest.try_get_u32_le().ok()?;
            let start = u32::try_from(data.len() - rest.len()).ok()?;
            let flags = rest.try_get_u8().ok()?;
            let length = rest.try_get_u32_le().ok()?;
            let is_valid_revision = (0..i64::MAX).contains(&main);
            if !is_valid_revision || flags & !(TOMBSTONE | EXTERNAL) != 0 {
                return None;
            }
            rest = rest.get(if flags & EXTERNAL == 0 { length as usize } else { 8 }..)?;
            changes.push(ChangePosition { main: Revision(main), sub, start });
        }
        rest.is_empty().then_some(changes)
    }

    /// Copies the bytes, so that a larger buffer they belong to can be freed.
    pub fn detached(self) -> Self {
        Self { data: Bytes::copy_from_slice(&self.data), ..self }
    }

    /// Counts the block's memory for the cache until the block is dropped.
    pub fn with_charge(self, charge: MemoryCharge) -> Self {
        Self { _charge: Some(charge), ..self }
    }

    pub fn mark_read(&self) {
        // Concurrent readers share this value, so needless writes are avoided.
        if self.read_marks.load(Ordering::Relaxed) != EvictionReason::ALL {
            self.read_marks.store(EvictionReason::ALL, Ordering::Relaxed);
        }
    }

    /// Whether the block was read since the last call for this `reason`.
    pub fn take_read_mark(&self, reason: EvictionReason) -> bool {
        self.read_marks.fetch_and(!(reason as u8), Ordering::Relaxed) & reason as u8 != 0
    }

    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Length of the encoded block.
    pub fn len_bytes(&self) -> usize {
        CHECKSUM_BYTES + self.data.len()
    }

    /// Its part of `BLOCK_BYTES`.
    pub fn fill(&self) -> usize {
        let changes = (0..self.len()).map(|position| self.change(position));
        changes.map(|change| fill(change.length as usize, change.flags & EXTERNAL != 0)).sum()
    }

    /// Approximate bytes of memory. The allocator has four sizes from one power of two to the next.
    pub fn memory(&self) -> usize {
        let step = (self.data.len().next_power_of_two() / 8).max(1);
        self.data.len().next_multiple_of(step) + self.changes.len() * size_of::<ChangePosition>() + 128
    }

    pub fn first(&self) -> FullRevision {
        self.first
    }

    pub fn last(&self) -> FullRevision {
        self.last
    }

    /// Whether the last change is at or after `at`.
    pub fn covers(&self, at: FullRevision) -> bool {
        at <= self.last
    }

    /// Index of the change at `at`. Revisions are spaced about evenly, so the search begins at the expected index. A
    /// binary search in each of many blocks would wait for memory at every step.
    pub fn find(&self, at: FullRevision) -> Option<usize> {
        const NEAR: usize = 8;
        if at < self.first || at > self.last {
            return None;
        }
        let (begin, end) = (self.first.main.0, self.last.main.0);
        let fraction = (at.main.0 - begin) as f64 / (end - begin).max(1) as f64;
        let guess = (fraction * (self.changes.len() - 1) as f64) as usize;
        if self.changes[guess].at() == at {
            return Some(guess);
        }
        let near = guess.saturating_sub(NEAR)..=(guess + NEAR).min(self.changes.len() - 1);
        let is_near = (self.changes[*near.start()].at()..=self.changes[*near.end()].at()).contains(&at);
        let (from, candidates) =
            if is_near { (*near.start(), &self.changes[near]) } else { (0, &self.changes[..]) };
        candidates.binary_search_by(|change| change.at().cmp(&at)).ok().map(|position| from + position)
    }

    /// The same for a caller that knows the index of the previous change. The next wanted change is
    /// often the next one in the block.
    pub fn find_after(&self, previous: Option<usize>, at: FullRevision) -> Option<usize> {
        let next = previous.map(|previous| previous + 1);
        let is_next = |next: &usize| self.changes.get(*next).is_some_and(|change| change.at() == at);
        next.filter(is_next).or_else(|| self.find(at))
    }

    fn change(&self, position: usize) -> Change<'_> {
        let (flags, rest) = self.data[self.changes[position].start as usize..].split_at(1);
        let (length, rest) = rest.split_at(4);
        Change { flags: flags[0], length: u32::from_le_bytes(length.try_into().expect("four bytes")), rest }
    }

    /// The pair of a change, if it is stored in the block.
    pub fn pair(&self, position: usize) -> Option<PairSlice<'_>> {
        let Change { flags, length, rest } = self.change(position);
        (flags & EXTERNAL == 0).then(|| PairSlice { buffer: &self.data, pair: &rest[..length as usize] })
    }

    /// A change with its pair, if that is stored in the block.
    pub fn inline_change(&self, position: usize) -> Option<OutlinedChange<'_>> {
        let Change { flags, length, rest } = self.change(position);
        let (at, tombstone) = (self.changes[position].at(), flags & TOMBSTONE != 0);
        let pair_bytes = length as usize;
        (flags & EXTERNAL == 0).then(|| OutlinedChange {
            at,
            tombstone,
            pair: &rest[..pair_bytes],
            pair_bytes,
        })
    }

    /// Indexes of the changes at and after `at`.
    pub fn positions_from(&self, at: FullRevision) -> std::ops::Range<usize> {
        self.changes.partition_point(|change| change.at() < at)..self.changes.len()
    }

    pub fn entry(&self, position: usize) -> BlockEntry {
        let Change { flags, length, mut rest } = self.change(position);
        let pair = self.pair(position).map_or_else(
            || Pair::External(Extent { file: rest.get_u32_le(), start: rest.get_u32_le(), length }),
            |pair| Pair::Inline(pair.to_bytes()),
        );
        BlockEntry { at: self.changes[position].at(), tombstone: flags & TOMBSTONE != 0, pair }
    }

    pub fn entries(&self) -> impl Iterator<Item = BlockEntry> {
        (0..self.len()).map(|position| self.entry(position))
    }
}
