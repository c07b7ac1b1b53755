//! Answers that are too large to be held in memory. Their pairs are read in parts while they are sent. Owns the
//! size of these parts.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Error;
use super::history::PairLocation;
use super::read::{Reader, Snapshot, View};
use super::source::{ReadOptions, Source};
use super::transfer::CompactionPin;
use super::tree::Tree;

/// An answer with more bytes of pairs than this is read while it is sent.
pub(super) const MAX_LOADED_BYTES: usize = 16 << 20;
/// The approximate size of a part, in bytes of pairs.
const PART_BYTES: usize = 1 << 20;
/// Compactions keep the pairs of an answer for this time, plus one second per MiB. The limit applies to each
/// part, and to all parts together.
const PIN_TIME: Duration = Duration::from_secs(30);
/// The size of the block that the store reads to get one pair.
const BLOCK_BYTES: usize = 16 << 10;
/// Only one of this many parts is examined to decide whether an answer is read in parts.
const SAMPLE_STRIDE: usize = 16;

/// The pairs that a response still lacks, in its order. Each has a known size.
#[derive(Default)]
pub(super) struct UnreadPairs {
    pub locations: Vec<PairLocation>,
    /// Their size as encoded fields.
    pub bytes: usize,
    /// The locations of the range with the most pairs. Ranges that overlap would look scattered together.
    longest: Range<usize>,
}

impl UnreadPairs {
    pub fn for_range(locations: Vec<PairLocation>, bytes: usize) -> Self {
        Self { longest: 0..locations.len(), locations, bytes }
    }

    /// Adds the pairs of one more range.
    pub fn append(&mut self, range: Self) {
        let first = self.locations.len();
        if range.locations.len() > self.longest.len() {
            self.longest = first..first + range.locations.len();
        }
        self.locations.extend(range.locations);
        self.bytes += range.bytes;
    }
}

/// The pairs of a large answer, which are read while it is sent.
pub struct LazyPairs {
    /// The snapshot without its index.
    snapshot: Snapshot,
    /// Protects the pairs from compactions until all of them have been read.
    pin: Option<CompactionPin>,
    /// The time at which the pin ends at the latest.
    pin_deadline: Instant,
    locations: Vec<PairLocation>,
    /// The number of pairs that have been read.
    read: usize,
    needed_memory: Option<usize>,
    part_bytes: usize,
}

/// The size of the parts in which an answer is read.
pub struct MemoryPermit(usize);

impl Reader {
    #[deprecated(since = "0.2.0", note = "the server takes this memory from its budget, so this never waits")]
    pub async fn memory_permit(&self, bytes: usize) -> MemoryPermit {
        MemoryPermit(bytes)
    }
}

impl LazyPairs {
    /// `pin` protects the pairs until the time that it is given.
    ///
    /// # Errors
    /// Those of `pin`.
    pub(super) fn new(
        snapshot: &Snapshot,
        UnreadPairs { locations, longest, .. }: UnreadPairs,
        pin: impl FnOnce(Instant) -> Result<CompactionPin, Error>,
    ) -> Result<Self, Error> {
        let pin = Some(pin(Instant::now() + PIN_TIME)?);
        let pin_deadline = Instant::now() + pin_time(bytes_of(&locations));
        // The locations suffice from here on. A slow client would otherwise keep an old index in memory.
        let view = View { tree: Tree::default(), ..View::clone(&snapshot.view) };
        let snapshot = Snapshot { view: Arc::new(view), shared: snapshot.shared.clone() };
        let needed_memory = needed_memory(&locations[longest]);
        Ok(Self { snapshot, pin, pin_deadline, locations, read: 0, needed_memory, part_bytes: PART_BYTES })
    }

    /// The bytes of all pairs, if reading them in small parts would load the same blocks repeatedly.
    pub fn needed_memory(&self) -> Option<usize> {
        self.needed_memory
    }

    #[deprecated(since = "0.2.0", note = "the server chooses the size of parts")]
    pub fn set_permit(&mut self, memory_permit: MemoryPermit) {
        self.set_part_bytes(memory_permit.0);
    }

    pub(crate) fn set_part_bytes(&mut self, bytes: usize) {
        self.part_bytes = bytes.max(PART_BYTES);
    }

    /// The memory of the locations.
    pub(crate) fn location_bytes(&self) -> usize {
        self.locations.capacity() * size_of::<PairLocation>()
    }

    /// The most memory of one part.
    pub(crate) fn max_part_bytes(&self) -> usize {
        let largest = self.locations.iter().map(PairLocation::length).max().unwrap_or(0);
        bytes_of(&self.locations).min(self.part_bytes + largest)
    }

    /// Reads the next pairs, after the previous ones were sent. Returns them as encoded fields, and none at the end.
    ///
    /// # Errors
    /// `Compacted` when the client took too long; a storage error.
    pub fn read(&mut self) -> Result<Vec<Bytes>, Error> {
        let locations = &self.locations[self.read..];
        if locations.is_empty() {
            return Ok(Vec::new());
        }
        let mut bytes = 0;
        let fits = |location: &&PairLocation| {
            let fits = bytes < self.part_bytes;
            bytes += location.length();
            fits
        };
        let part = &locations[..locations.iter().take_while(fits).count()];
        let pairs = Source { options: ReadOptions::BULK, ..self.snapshot.source() }.fields(part)?;
        self.read += part.len();
        if self.read == self.locations.len() {
            self.pin = None;
        } else if let Some(pin) = &mut self.pin {
            pin.renew(self.pin_deadline.min(Instant::now() + pin_time(bytes)));
        }
        Ok(pairs.into_buffers().collect())
    }
}

/// The time that a client may take for `bytes`.
fn pin_time(bytes: usize) -> Duration {
    PIN_TIME + Duration::from_secs((bytes >> 20) as u64)
}

fn bytes_of(locations: &[PairLocation]) -> usize {
    locations.iter().map(|location| location.length()).sum()
}

/// Returns the bytes of all pairs, if reading them in parts would load more than twice as much. That happens
/// when the pairs were written in another order than that of the answer. Many parts then load the same blocks.
fn needed_memory(locations: &[PairLocation]) -> Option<usize> {
    let main = |location: &PairLocation| location.revision().main.0;
    let (first, last) = (locations.iter().map(main).min()?, locations.iter().map(main).max()?);
    let bytes = bytes_of(locations).max(1);
    // This assumes that the store has no other pairs between these.
    let revisions_in = |size: usize| (last.abs_diff(first) as usize + 1).saturating_mul(size) / bytes;
    let revisions_per_block = i64::try_from(revisions_in(BLOCK_BYTES)).unwrap_or(i64::MAX).max(1);
    let pairs_per_part = (locations.len().saturating_mul(PART_BYTES) / bytes).max(1);
    let (mut read, mut wanted) = (0, 0);
    for part in locations.chunks(pairs_per_part).step_by(SAMPLE_STRIDE) {
        let mut blocks: Vec<_> = part.iter().map(|location| main(location) / revisions_per_block).collect();
        blocks.sort_unstable();
        blocks.dedup();
        read += blocks.len() * BLOCK_BYTES;
        wanted += bytes_of(part);
    }
    (read > 2 * wanted).then_some(bytes)
}

#[cfg(test)]
mod tests;
