//! Lets a reader select keys from the index by its own rules, and then load only their pairs. The v2 API uses this to
//! skip whole subdirectories, which a range cannot express.

use super::Error;
use super::history::PairLocation;
use super::read::Snapshot;
use crate::wire::KeyValue;

/// A pair that the index has located, but that has not been read. It is valid only for the snapshot that returned it.
#[derive(Clone, Copy)]
pub(crate) struct IndexedPair(PairLocation);

impl IndexedPair {
    /// Returns the size of the encoded pair. It may be 0 for a very large pair that has been superseded.
    pub fn bytes(self) -> usize {
        self.0.length()
    }
}

impl Snapshot {
    /// Locates the pair that `key` has at `revision`, where 0 means the snapshot's revision.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`.
    pub(crate) fn locate(&self, key: &[u8], revision: i64) -> Result<Option<IndexedPair>, Error> {
        let at = self.source().resolve(revision)?;
        let version = self.view.tree.get(key).and_then(|history| history.at(at));
        Ok(version.filter(|version| !version.is_tombstone()).map(|version| IndexedPair(version.location)))
    }

    /// Iterates over the index from `from` up to, but excluding, `to`. A deleted key has no pair. It is included until
    /// a compaction removes it, so that the caller can bound its work.
    pub(crate) fn index<'a>(
        &'a self,
        from: &[u8],
        to: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<IndexedPair>)> + use<'a> {
        self.view.tree.range(from, Some(to)).map(|entry| {
            let newest = entry.history().newest;
            (entry.key(), (!newest.is_tombstone()).then_some(IndexedPair(newest.location)))
        })
    }

    /// Reads and decodes `pairs`, and returns them in the same order.
    ///
    /// # Errors
    /// `Compacted` when a newer compaction removed a pair; a storage error.
    pub(crate) fn load(&self, pairs: impl IntoIterator<Item = IndexedPair>) -> Result<Vec<KeyValue>, Error> {
        let locations: Vec<_> = pairs.into_iter().map(|pair| pair.0).collect();
        let mut decoded = Vec::with_capacity(locations.len());
        for (location, pair) in locations.iter().zip(self.source().encoded(&locations)?) {
            decoded.push(
                pair.decode().map_err(|source| Error::DamagedPair { at: location.revision(), source })?,
            );
        }
        Ok(decoded)
    }
}
