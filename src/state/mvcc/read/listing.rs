//! Lists all changes of a snapshot from the index, and reads them. An export to etcd's format needs the lengths of all
//! pairs before it can write the first one.

use prost::Message;
use prost::encoding::{encoded_len_varint, key_len};

use super::super::history::Version;
use super::super::source::{ReadOptions, Source};
use super::super::{Error, etcd_pair, key_of};
use super::{LOOKUP_BATCH, Snapshot};
use crate::base::yielding::{self, YieldCounter};
use crate::storage::{self, ChangeList, ListedChange, PairSlice, StoredChange};
use crate::wire::KeyValue;

/// The protobuf field number of the key in a `KeyValue`.
const KEY_FIELD: u32 = 1;

impl Snapshot {
    /// Lists the changes that the snapshot's newest compaction keeps, with the lengths that their pairs have in etcd.
    ///
    /// # Errors
    /// `Compacted`, a storage error. Only pairs whose length the index lacks are read.
    pub(crate) fn list_changes(&self) -> Result<ChangeList, Error> {
        let steps = YieldCounter::new(true);
        let kept = self.view.tree.range(&[], None).flat_map(|entry| {
            let history = entry.history();
            let is_kept = move |version: &Version| history.survives(version.modified(), self.view.compacted);
            history.versions().filter(is_kept).map(move |version| (entry.key(), version))
        });
        let listed = |(key, version): (&[u8], Version)| {
            steps.step();
            let (at, tombstone) = (version.modified(), version.is_tombstone());
            let pair_bytes = match key.len() {
                // This is the marker of `--bump-revision`.
                0 => 0,
                length if tombstone => key_len(KEY_FIELD) + encoded_len_varint(length as u64) + length,
                _ if version.location.has_length() => version.location.length(),
                _ => self.source().pair(at)?.len(),
            };
            Ok(ListedChange { at, tombstone, pair_bytes })
        };
        kept.map(listed).collect()
    }

    /// Takes about `bytes` of changes from `listed`, which comes from `list_changes`, and returns them with the pairs
    /// that etcd would store. Returns none at the end of the list.
    ///
    /// # Errors
    /// `Compacted`, `MissingPair`; a storage error, also if a pair does not have the listed length.
    pub(crate) fn read_listed(
        &self,
        listed: &mut impl Iterator<Item = ListedChange>,
        bytes: usize,
    ) -> Result<Vec<StoredChange>, Error> {
        let (mut batch, mut batch_bytes) = (Vec::with_capacity(LOOKUP_BATCH), 0);
        while batch.len() < LOOKUP_BATCH
            && batch_bytes < bytes
            && let Some(change) = listed.next()
        {
            batch_bytes += change.pair_bytes;
            batch.push(change);
        }
        yielding::yield_cpu();
        let wanted: Vec<_> = batch.iter().map(|change| change.at).collect();
        let source = Source { options: ReadOptions::BULK, ..self.source() };
        let mut pairs = Vec::with_capacity(batch.len());
        source.visit_ascending(&wanted, &mut |found: Option<PairSlice<'_>>| {
            pairs.push(found.map(PairSlice::to_bytes));
        })?;
        let mut changes = Vec::with_capacity(batch.len());
        for (ListedChange { at, tombstone, pair_bytes }, pair) in batch.into_iter().zip(pairs) {
            let mut change = StoredChange { at, tombstone, pair: pair.ok_or_else(|| source.missing(at))? };
            if etcd_pair(&change).is_empty() {
                change.pair.clear();
            } else if tombstone && change.pair.len() != pair_bytes {
                // A restored file may have tombstones with further fields, which have no meaning.
                let key = change.pair.slice_ref(key_of(&change)?);
                change.pair = KeyValue { key, ..KeyValue::default() }.encode_to_vec().into();
            }
            if change.pair.len() != pair_bytes {
                let location = format!("the key-value pair at revision {}.{}", at.main, at.sub);
                let detail = "its length differs from that in the index".to_owned();
                return Err(storage::Error::Damaged { location, detail }.into());
            }
            changes.push(change);
        }
        Ok(changes)
    }
}
