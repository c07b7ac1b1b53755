//! Reads pairs from wherever they currently are: `apply`'s unpublished changes, the write buffer or the store. This
//! module decides the order in which they are read.

use bytes::Bytes;

use super::Error;
use super::history::{NumberedLocation, PairLocation};
use super::read::{LOOKUP_BATCH, SharedKeyspace, View};
use crate::base::ids::{FullRevision, Revision};
use crate::base::yielding::{self, YieldCounter};
use crate::storage::{self, PairSlice, Store, StoredChange, VisitPair};
use crate::wire::{EncodedKeyValue, PairFields};

/// A pair of at least this size makes up most of its block, so it is returned by reference instead of being copied.
const LARGE_PAIR_BYTES: usize = 16 << 10;
/// Sorting more locations than this is slow enough that the sort yields the CPU periodically.
const MANY_PAIRS: usize = 64 << 10;

/// The sources of a read: an index, unpublished changes (only for `apply`), the write buffer and the store.
pub(super) struct Source<'a> {
    pub view: &'a View,
    pub pending: &'a [StoredChange],
    pub shared: &'a SharedKeyspace,
    pub options: ReadOptions,
}

/// Options that limit how a read affects other threads and the block cache.
#[derive(Clone, Copy)]
pub(super) struct ReadOptions {
    /// Whether a long read yields the CPU to other threads.
    yields: bool,
    /// Whether blocks that are read repeatedly stay in the cache.
    fills_cache: bool,
}

impl ReadOptions {
    /// Options for reads by `apply`, which never yields the CPU because all writes wait for it.
    pub const APPLY: Self = Self { yields: false, fills_cache: true };
    pub const CLIENT: Self = Self { yields: true, fills_cache: true };
    /// Options for large responses. However often they are requested, they must not evict the blocks that other reads
    /// use.
    pub const BULK: Self = Self { yields: true, fills_cache: false };

    /// Returns a step counter that periodically yields the CPU during a long read, if these options allow it.
    pub fn steps(self) -> YieldCounter {
        YieldCounter::new(self.yields)
    }
}

impl Source<'_> {
    /// Returns the encoded pair of the change at `at`, which must be in the index.
    pub fn pair(&self, at: FullRevision) -> Result<Bytes, Error> {
        self.pair_with(at, |store, at| store.read(at))
    }

    /// Returns the encoded pair of the change at `at`, calling `read` if the pair must be fetched from the store.
    pub fn pair_with(
        &self,
        at: FullRevision,
        read: impl FnOnce(&dyn Store, FullRevision) -> Result<Option<StoredChange>, storage::Error>,
    ) -> Result<Bytes, Error> {
        if let Some(pair) = self.pending_pair(at) {
            return Ok(pair);
        }
        if let Some(change) = self.view.backend.write_buffer.get(at) {
            return Ok(change.pair);
        }
        let stored = read(&*self.view.backend.store, at)?;
        stored.map(|change| change.pair).ok_or_else(|| self.missing(at))
    }

    fn pending_pair(&self, at: FullRevision) -> Option<Bytes> {
        let position = self.pending.binary_search_by(|change| change.at.cmp(&at)).ok()?;
        Some(self.pending[position].pair.clone())
    }

    /// Returns the encoded pairs at the locations in `wanted`, in the same order.
    pub fn encoded(&self, wanted: &[PairLocation]) -> Result<Vec<EncodedKeyValue>, Error> {
        let read = |location: &PairLocation| {
            let pair = self.pair(location.revision())?;
            Ok(EncodedKeyValue::from_encoded(pair))
        };
        if let [location] = wanted {
            return Ok(vec![read(location)?]);
        }
        // Small pairs are copied, because each would keep its whole block in memory.
        let is_copied =
            |location: &PairLocation| location.has_length() && location.length() < LARGE_PAIR_BYTES;
        let small: Vec<_> = wanted.iter().copied().filter(is_copied).collect();
        let mut small = self.fields(&small)?.into_pairs().into_iter();
        let mut copied = |location: &PairLocation| if is_copied(location) { small.next() } else { None };
        wanted.iter().map(|location| copied(location).map_or_else(|| read(location), Ok)).collect()
    }

    /// Reads the pairs at `locations`, in that order, as the encoded protobuf fields of a response. Every location must
    /// have a known length.
    pub fn fields(&self, locations: &[PairLocation]) -> Result<PairFields, Error> {
        let mut fields = PairFields::new(locations.iter().map(PairLocation::length));
        self.fill(locations, &mut fields)?;
        Ok(fields)
    }

    /// Copies the pairs at `locations` into the space reserved for them in the encoded response `fields`. They are read
    /// in store order, so each block is loaded once, even if the keys were not written in key order.
    pub fn fill(&self, locations: &[PairLocation], fields: &mut PairFields) -> Result<(), Error> {
        for (number, sorted) in self.in_store_order(locations).chunks(LOOKUP_BATCH).enumerate() {
            if self.options.yields && number > 0 {
                yielding::yield_cpu();
            }
            self.fill_batch(sorted, fields)?;
        }
        Ok(())
    }

    fn fill_batch(&self, sorted: &[NumberedLocation], fields: &mut PairFields) -> Result<(), Error> {
        let ascending: Vec<_> = sorted.iter().map(NumberedLocation::revision).collect();
        let (mut remaining, mut first_bad) = (sorted.iter(), None);
        self.visit_ascending(&ascending, &mut |found: Option<PairSlice<'_>>| {
            let Some(location) = remaining.next() else { return };
            let gap = fields.gap(location.number());
            match found {
                Some(found) if found.pair.len() == gap.len() => gap.copy_from_slice(found.pair),
                found => {
                    first_bad.get_or_insert((location.revision(), found.is_some()));
                }
            }
        })?;
        match first_bad {
            None => Ok(()),
            Some((at, false)) => Err(self.missing(at)),
            Some((at, true)) => Err(length_mismatch(at)),
        }
    }

    /// Sorts locations into the store's order.
    fn in_store_order(&self, locations: &[PairLocation]) -> Vec<NumberedLocation> {
        let steps = self.options.steps();
        let numbered = locations.iter().enumerate().inspect(|_| steps.step());
        let mut sorted: Vec<_> =
            numbered.map(|(number, location)| NumberedLocation::new(location, number)).collect();
        if sorted.len() > MANY_PAIRS {
            sorted.sort_unstable_by(|left, right| {
                steps.step();
                left.cmp(right)
            });
        } else {
            // A sort this small takes a few ms at most, so it does not yield the CPU. Counting its steps to decide when
            // to yield would make reading a page of keys 10 % slower.
            sorted.sort_unstable();
        }
        sorted
    }

    /// Calls `found` once for each change in the ascending list `wanted`, with its pair or `None` if it is missing.
    pub fn visit_ascending(&self, wanted: &[FullRevision], found: &mut VisitPair<'_>) -> Result<(), Error> {
        // Unpublished changes are newer than all published ones.
        let published =
            self.pending.first().map_or(wanted.len(), |first| wanted.partition_point(|at| *at < first.at));
        let (published, pending) = wanted.split_at(published);
        // Check the write buffer before the store. A change that leaves the buffer in between is then found in the
        // store.
        let (split, newest) = self.view.backend.write_buffer.find_buffered(published);
        self.view.backend.store.visit_ascending(&published[..split], self.options.fills_cache, found)?;
        let pending = pending.iter().map(|at| self.pending_pair(*at));
        newest.into_iter().chain(pending).for_each(|pair| found(pair.as_ref().map(PairSlice::alone)));
        Ok(())
    }

    /// Returns the error for a change that the view keeps but the store lacks. This is corruption unless a compaction
    /// newer than the view may have removed the change. A low revision alone does not explain it, because an unchanged
    /// key survives any number of compactions.
    pub fn missing(&self, at: FullRevision) -> Error {
        let newest = self.shared.view.load().compacted;
        if newest > self.view.compacted && at.main < newest {
            Error::Compacted
        } else {
            Error::MissingPair { at }
        }
    }

    /// Resolves the revision of a request, where 0 or less means the current one. Fails for future and compacted
    /// revisions.
    pub fn resolve(&self, revision: i64) -> Result<Revision, Error> {
        match revision {
            ..=0 => Ok(self.view.revision),
            _ if revision > self.view.revision.0 => Err(Error::FutureRevision),
            _ if revision < self.view.compacted.0 => Err(Error::Compacted),
            _ => Ok(Revision(revision)),
        }
    }
}

/// Returns the error for a stored pair whose length differs from the length in the index.
fn length_mismatch(at: FullRevision) -> Error {
    let position = format!("the key-value pair at revision {}.{}", at.main, at.sub);
    storage::Error::Damaged {
        location: position,
        detail: "its length differs from that in the index".to_owned(),
    }
    .into()
}
