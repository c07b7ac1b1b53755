//! The block format. A block is a run of consecutive changes that are written and read together. Decoding never panics,
//! whatever the input. A block is verified once, when it is loaded.
//!
//! ```text
//! checksum u32 | count u32 | changes (main i64, sub u32, flags u8, length u32, pair)
//! ```
//! All numbers are little endian. A new key-value pair larger than `MAX_PAIR_BYTES` (a *large pair*) is stored outside
//! the block, in its own extent of a block file. In its change, `length` is then the length of that extent, and the
//! extent's file and start (each u32) replace the pair.
//!
//! A pair is an encoded `mvccpb.KeyValue`. Flag 1 marks a deletion, whose pair has only its key. Flag 2 marks a pair
//! with its own extent. That extent starts with the pair's CRC32C, and `length` includes the checksum.

use std::sync::atomic::{AtomicU8, Ordering};

use bytes::{Buf, BufMut, Bytes};

use super::super::checksum::{self, CHECKSUM_BYTES};
use super::super::{Error, OutlinedChange, PairSlice, StoredChange};
use super::cache::MemoryCharge;
use super::files::Extent;
use crate::base::ids::{FullRevision, Revision};

/// The size at which a block is full. The last change usually brings the block to just below 16 KiB; slightly more
/// would make the allocator use 20 KiB. Smaller blocks would make single reads cheaper, but range reads of keys written
/// in random order more expensive.
pub(super) const BLOCK_BYTES: usize = 15 << 10;
/// A key-value pair of at least this size closes its block. Releases up to 0.5.0 stored blocks smaller than this in
/// database rows.
pub(super) const MIN_BYTES_IN_FILE: usize = 8 << 10;
/// New key-value pairs above this size are stored outside their block, in their own extent. When such a pair is moved
/// to reclaim file space, it is stored inline in a block.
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

/// The key-value pair of a change: either the encoded bytes, or the extent that holds a large pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pair {
    Inline(Bytes),
    External(Extent),
}

impl BlockEntry {
    /// Creates an entry that references the key-value pair in `external`, or holds it inline if `external` is `None`.
    pub fn from_change(change: &StoredChange, external: Option<Extent>) -> Self {
        let pair = external.map_or_else(|| Pair::Inline(change.pair.clone()), Pair::External);
        Self { at: change.at, tombstone: change.tombstone, pair }
    }

    /// Returns how much this entry counts towards the block size limit, `BLOCK_BYTES`.
    pub fn fill(&self) -> usize {
        match &self.pair {
            Pair::Inline(pair) => fill(pair.len(), false),
            Pair::External(extent) => fill(extent.length as usize, true),
        }
    }

    /// Checks whether this entry closes its block. `fill` is the block's size including this entry. An inline key-value
    /// pair of at least 8 KiB always closes its block: if two such pairs shared a block, a compaction that drops one
    /// would have to copy the other.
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

/// Returns how much a change counts towards the block size limit. A key-value pair stored outside the block counts for
/// 1/64 of its length, which limits a block to about 1 MiB of them. The limit matters because a compaction loads all
/// pairs of a block at once.
fn fill(pair_bytes: usize, is_external: bool) -> usize {
    CHANGE_BYTES + if is_external { pair_bytes / 64 } else { pair_bytes }
}

/// Encodes `entries` as a block, including its checksum.
pub(super) fn encode(entries: &[BlockEntry]) -> Vec<u8> {
    let bytes: usize = entries.iter().map(BlockEntry::fill).sum();
    let mut out = Vec::with_capacity(CHECKSUM_BYTES + 4 + bytes);
    encode_into(&mut out, entries, |pair, out| out.put_slice(pair));
    out
}

/// Encodes a block and appends it to `out`. `put_pair` writes each inline key-value pair.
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

/// Advances `rest` past one encoded change, and returns its revision. Does not validate the change.
pub(super) fn skip_change(rest: &mut &[u8]) -> Option<FullRevision> {
    let (mut head, data) = rest.split_at_checked(CHANGE_BYTES)?;
    let at = FullRevision { main: Revision(head.get_i64_le()), sub: head.get_u32_le() };
    *rest = data.get(if head.get_u8() & EXTERNAL == 0 { head.get_u32_le() as usize } else { 8 }..)?;
    Some(at)
}

/// A decoded block: its bytes, and the offset of each change in them.
pub(super) struct Block {
    data: Bytes,
    changes: Vec<ChangePosition>,
    /// Revisions of the first and last change, duplicated from `changes` to save memory accesses. One page of a range
    /// read may touch hundreds of blocks.
    first: FullRevision,
    last: FullRevision,
    /// One "recently read" bit for each kind of cache eviction (`EvictionReason`). A read sets all bits, and an
    /// eviction pass clears its own.
    read_marks: AtomicU8,
    /// Counts the block's memory against the cache limit until the block is dropped.
    _charge: Option<MemoryCharge>,
}

/// Why unread blocks are evicted: the cache is full (`Space`), or they have been idle for long (`Age`). Each reason has
/// its own "recently read" bit. With a shared bit, an eviction for space would make blocks look idle.
#[derive(Clone, Copy)]
pub(super) enum EvictionReason {
    Space = 1,
    Age = 2,
}

impl EvictionReason {
    const ALL: u8 = Self::Space as u8 | Self::Age as u8;
}

/// The revision of a change and the offset of its data in the block. The pair's length is not duplicated here, because
/// it directly precedes the pair, so reading the pair loads it anyway.
struct ChangePosition {
    main: Revision,
    sub: u32,
    /// Offset in `Block::data` of the change's flags, which follow its revision.
    start: u32,
}

impl ChangePosition {
    fn at(&self) -> FullRevision {
        FullRevision { main: self.main, sub: self.sub }
    }
}

/// The fields of an encoded change that follow its revision.
struct Change<'a> {
    flags: u8,
    length: u32,
    /// The remainder of the block, starting with this change's key-value pair, or with the file and start of its
    /// extent.
    rest: &'a [u8],
}

/// Describes a block for error messages.
fn block_name(first: FullRevision) -> String {
    format!("the block of revision {}.{}", first.main, first.sub)
}

impl Block {
    /// Verifies and decodes a block, copying its bytes.
    ///
    /// # Errors
    /// `Damaged` unless the bytes are a valid block whose first revision is `first`.
    pub fn decode(first: FullRevision, row: &[u8]) -> Result<Self, Error> {
        Self::from_bytes(first, checksum::check(row, || block_name(first))?)
    }

    /// Verifies and decodes a block, taking ownership of its bytes instead of copying them.
    ///
    /// # Errors
    /// See `decode`.
    pub fn decode_owned(first: FullRevision, bytes: impl Into<Bytes>) -> Result<Self, Error> {
        Self::from_bytes(first, checksum::check_owned(bytes.into(), || block_name(first))?)
    }

    fn from_bytes(first: FullRevision, data: Bytes) -> Result<Self, Error> {
        let damaged =
            |detail: &str| Error::Damaged { location: block_name(first), detail: detail.to_owned() };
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

    /// Copies the block's bytes into their own allocation, so that a larger buffer that contains them can be freed.
    pub fn detached(self) -> Self {
        Self { data: Bytes::copy_from_slice(&self.data), ..self }
    }

    /// Attaches a charge that counts the block's memory against the cache limit until the block is dropped.
    pub fn with_charge(self, charge: MemoryCharge) -> Self {
        Self { _charge: Some(charge), ..self }
    }

    pub fn mark_read(&self) {
        // Set the "recently read" bits only if one is clear, because concurrent readers share this CPU cache line.
        if self.read_marks.load(Ordering::Relaxed) != EvictionReason::ALL {
            self.read_marks.store(EvictionReason::ALL, Ordering::Relaxed);
        }
    }

    /// Returns whether the block was read since the last call with this `reason`, and clears that mark.
    pub fn take_read_mark(&self, reason: EvictionReason) -> bool {
        self.read_marks.fetch_and(!(reason as u8), Ordering::Relaxed) & reason as u8 != 0
    }

    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns the length of the encoded block, including its checksum.
    pub fn len_bytes(&self) -> usize {
        CHECKSUM_BYTES + self.data.len()
    }

    /// Returns the bytes that the block's changes count towards the block size limit.
    pub fn fill(&self) -> usize {
        let changes = (0..self.len()).map(|position| self.change(position));
        changes.map(|change| fill(change.length as usize, change.flags & EXTERNAL != 0)).sum()
    }

    /// Estimates the block's memory use, allowing for the allocator's four size classes per power of two.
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

    /// Checks whether the block's last change is at or after `at`.
    pub fn covers(&self, at: FullRevision) -> bool {
        at <= self.last
    }

    /// Returns the position of the change at revision `at` in this block. Revisions are about evenly spaced, so the
    /// search starts at an interpolated position. A plain binary search would miss the CPU cache at every step, which
    /// adds up over many blocks.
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

    /// Returns the position of the change at revision `at`, first trying the position after `previous`. When changes
    /// are read in order, that position is often the right one.
    pub fn find_after(&self, previous: Option<usize>, at: FullRevision) -> Option<usize> {
        let next = previous.map(|previous| previous + 1);
        let is_next = |next: &usize| self.changes.get(*next).is_some_and(|change| change.at() == at);
        next.filter(is_next).or_else(|| self.find(at))
    }

    #[inline]
    fn change(&self, position: usize) -> Change<'_> {
        let (flags, rest) = self.data[self.changes[position].start as usize..].split_at(1);
        let (length, rest) = rest.split_at(4);
        Change { flags: flags[0], length: u32::from_le_bytes(length.try_into().expect("four bytes")), rest }
    }

    /// Returns the key-value pair of the change at `position`, or `None` if the pair is stored outside the block.
    pub fn pair(&self, position: usize) -> Option<PairSlice<'_>> {
        let Change { flags, length, rest } = self.change(position);
        (flags & EXTERNAL == 0).then(|| PairSlice { buffer: &self.data, pair: &rest[..length as usize] })
    }

    /// Returns the change at `position` without copying it, or `None` if its key-value pair is stored outside the
    /// block.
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

    /// Returns the positions of the changes at or after revision `at`.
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
