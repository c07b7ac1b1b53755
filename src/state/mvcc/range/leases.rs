//! Adds lease IDs to the result of a `keys_only` range. The index has no leases, so the stored pairs must be read.

use prost::Message;

use super::super::Error;
use super::super::read::{LOOKUP_BATCH, Snapshot};
use super::super::source::Source;
use crate::base::ids::{FullRevision, Revision};
use crate::wire::{EncodedKeyValue, KeyValue};

/// Decodes only the lease of a stored `KeyValue`, skipping the value without copying it.
#[derive(Message)]
struct LeaseOnly {
    #[prost(int64, tag = "6")]
    lease: i64,
}

impl Snapshot {
    /// Fills in the lease of each pair. `pairs` must come from a `keys_only` range on this snapshot.
    pub(crate) fn add_leases(&self, pairs: &mut [EncodedKeyValue]) -> Result<(), Error> {
        self.source().add_leases(pairs)
    }
}

impl Source<'_> {
    fn add_leases(&self, pairs: &mut [EncodedKeyValue]) -> Result<(), Error> {
        let steps = self.options.steps();
        let changes =
            pairs.iter().inspect(|_| steps.step()).map(|pair| self.full_revision_of(&decoded(pair)));
        let mut changes: Vec<_> = changes.zip(0..).collect();
        // Sort into store order, so that each block is loaded only once.
        changes.sort_unstable_by(|left, right| {
            steps.step();
            left.cmp(right)
        });
        for batch in changes.chunks(LOOKUP_BATCH) {
            let ascending: Vec<_> = batch.iter().map(|(at, _)| *at).collect();
            let mut found = Vec::with_capacity(batch.len());
            self.visit_ascending(&ascending, &mut |stored| {
                found.push(stored.map(|stored| LeaseOnly::decode(stored.pair)));
            })?;
            for (&(at, position), found) in batch.iter().zip(found) {
                steps.step();
                let found = found.ok_or_else(|| self.missing(at))?;
                let LeaseOnly { lease } = found.map_err(|source| Error::DamagedPair { at, source })?;
                if lease != 0 {
                    pairs[position] = (&KeyValue { lease, ..decoded(&pairs[position]) }).into();
                }
            }
        }
        Ok(())
    }

    fn full_revision_of(&self, pair: &KeyValue) -> FullRevision {
        let version =
            self.view.tree.get(&pair.key).and_then(|history| history.at(Revision(pair.mod_revision)));
        version.expect("the pair comes from this index").modified()
    }
}

fn decoded(pair: &EncodedKeyValue) -> KeyValue {
    pair.decode().expect("the range has just encoded the pair")
}
