//! Recovers the key space at startup, by building the index in one sequential scan of the store.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::Error;
use super::compaction_hashes::{self, CompactionHashes};
use super::history::Version;
use super::leased_keys::LeasedKeys;
use super::read::{Backend, SharedKeyspace, SharedOwner, View, WriteBuffer};
use super::tree::TreeBuilder;
use super::write::{COMPACT_FINISHED, COMPACT_SCHEDULED, Keyspace, Operations, REVISION};
use crate::base::ids::{FullRevision, LeaseId, Revision};
use crate::storage::{self, OutlinedChange, Store, Table};
use crate::wire::PairView;

/// An upper bound on stored revisions. No real store reaches it, and rejecting larger values keeps later revisions from
/// overflowing.
const MAX_REVISION: i64 = 1 << 62;

/// The key space recovered from a store.
pub struct RecoveredKeyspace {
    pub keyspace: Keyspace,
    /// Every live key that has a lease.
    pub leased_keys: LeasedKeys,
    /// Whether a compaction was scheduled but not finished.
    pub compaction_is_open: bool,
}

impl Keyspace {
    /// Opens the key space of a store. An empty store is at revision 1.
    ///
    /// # Errors
    /// Storage errors, damaged pairs.
    pub fn recover(store: Arc<dyn Store>) -> Result<RecoveredKeyspace, Error> {
        let mut recovery = Recovery::default();
        let end = FullRevision::start_of(Revision(revision_of(&read_meta(&*store)?)?.0 + 1));
        store.scan(FullRevision::default(), end, &mut |stored| {
            recovery.add(stored.into());
            if recovery.failed.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        recovery.finish(store)
    }
}

/// Checks the changes and meta rows of a store, and builds the index of its key space. `Recovery<()>` only checks them.
pub struct Recovery<Index = TreeBuilder> {
    index: Index,
    leased_keys: LeasedKeys,
    last: FullRevision,
    failed: Option<Error>,
}

/// What the checks of a `Recovery` have found in a valid store.
pub(crate) struct CheckedKeyspace<Index> {
    pub revision: Revision,
    /// The revision of the last scheduled compaction, or -1 if there is none.
    pub compacted: Revision,
    /// Whether a compaction was scheduled but not finished.
    pub compaction_is_open: bool,
    /// Every live key that has a lease.
    pub leased_keys: LeasedKeys,
    hashes: CompactionHashes,
    index: Index,
}

impl Default for Recovery {
    fn default() -> Self {
        Self::with_index(TreeBuilder::default())
    }
}

impl Recovery<()> {
    pub(crate) fn without_index() -> Self {
        Self::with_index(())
    }
}

impl<Index> Recovery<Index> {
    fn with_index(index: Index) -> Self {
        Self { index, leased_keys: LeasedKeys::default(), last: FullRevision::default(), failed: None }
    }

    /// Checks the next change, in revision order, and returns its pair unless it or an earlier change is invalid. The
    /// first error is saved and returned by `finish_checks`.
    pub(crate) fn check<'a>(&mut self, stored: OutlinedChange<'a>) -> Option<PairView<'a>> {
        if self.failed.is_some() {
            return None;
        }
        self.try_check(stored).map_err(|error| self.failed = Some(error)).ok()
    }

    fn try_check<'a>(&mut self, stored: OutlinedChange<'a>) -> Result<PairView<'a>, Error> {
        let pair =
            PairView::decode(stored.pair).map_err(|source| Error::DamagedPair { at: stored.at, source })?;
        check_pair(stored, pair)?;
        self.last = stored.at;
        self.leased_keys.attach(pair.key, LeaseId(if stored.tombstone { 0 } else { pair.lease }));
        Ok(pair)
    }

    /// Checks the meta rows, once all changes in the store have been checked.
    ///
    /// # Errors
    /// Storage errors, damaged pairs.
    pub(crate) fn finish_checks(self, store: &dyn Store) -> Result<CheckedKeyspace<Index>, Error> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let meta = read_meta(store)?;
        let scheduled = revision_row(&meta, COMPACT_SCHEDULED)?;
        let finished = revision_row(&meta, COMPACT_FINISHED)?;
        let revision = revision_of(&meta)?;
        let compacted = scheduled.unwrap_or(Revision(-1));
        let last = self.last.main;
        for (recorded, what) in [(compacted, "compacted"), (last, "changed")] {
            if recorded > revision {
                let detail = format!("{what} at {recorded}, but the current revision is {revision}");
                return Err(storage::Error::Damaged { location: "the meta table".to_owned(), detail }.into());
            }
        }
        Ok(CheckedKeyspace {
            revision,
            compacted,
            compaction_is_open: scheduled > finished,
            leased_keys: self.leased_keys,
            hashes: CompactionHashes::from_row(meta.get(compaction_hashes::ROW), compacted)?,
            index: self.index,
        })
    }
}

impl Recovery {
    /// Adds the next change, in revision order. The first error is saved and returned by `finish`.
    pub fn add(&mut self, stored: OutlinedChange<'_>) {
        let Some(pair) = self.check(stored) else { return };
        let version = match stored.tombstone {
            true => Version::tombstone(stored.at),
            false => Version::put(stored.at, stored.pair_bytes, Revision(pair.create_revision), pair.version),
        };
        self.index.push(pair.key, version);
    }

    /// Returns the key space, once all changes in the store have been added.
    ///
    /// # Errors
    /// Storage errors, damaged pairs.
    pub fn finish(self, store: Arc<dyn Store>) -> Result<RecoveredKeyspace, Error> {
        let CheckedKeyspace { revision, compacted, compaction_is_open, leased_keys, hashes, index } =
            self.finish_checks(&*store)?;
        let backend = Arc::new(Backend {
            write_buffer: WriteBuffer::default(),
            store,
            pins: Arc::default(),
            digests: Default::default(),
            new_digests: Default::default(),
        });
        // An unfinished compaction leaves dropped changes in the store, possibly with gaps in a key's history. Prune
        // them now so that no reader sees them. Pruning before the index is shared also avoids copying it.
        let (mut tree, mut next_key) = (index.finish(), compaction_is_open.then(Vec::new));
        while let Some(from) = next_key {
            next_key = tree.compact_leaf(&from, compacted);
        }
        let view = View { revision, compacted, tree, backend };
        let shared = SharedKeyspace {
            view: ArcSwap::from_pointee(view.clone()),
            hashes,
            physical_compaction: (-1).into(),
        };
        // Even after a finished compaction, an imported store may hold dropped changes. Pruning those can wait.
        let keyspace = Keyspace {
            prune_from: (compacted >= Revision(0) && !compaction_is_open).then(Vec::new),
            view,
            shared: Arc::new(SharedOwner::new(shared)),
            pending: Vec::new(),
            changes: Vec::new(),
            tables: Vec::new(),
            hashes: Vec::new(),
            operations: Operations::default(),
        };
        Ok(RecoveredKeyspace { keyspace, leased_keys, compaction_is_open })
    }
}

/// Checks that a pair's mod revision matches the revision at which it is stored, and that its create revision and
/// version are possible at that revision.
fn check_pair(stored: OutlinedChange<'_>, pair: PairView<'_>) -> Result<(), Error> {
    let main = stored.at.main.0;
    let is_valid = stored.tombstone
        || (pair.mod_revision == main
            && (1..=main).contains(&pair.create_revision)
            && (1..=main).contains(&pair.version));
    if is_valid {
        return Ok(());
    }
    let detail = "its revisions or its version are wrong".to_owned();
    let location = format!("the key-value pair at revision {main}.{}", stored.at.sub);
    Err(storage::Error::Damaged { location, detail }.into())
}

fn read_meta(store: &dyn Store) -> Result<HashMap<Bytes, Bytes>, Error> {
    Ok(store.table(Table::Meta)?.into_iter().collect())
}

/// Returns the store's current revision from its meta rows.
fn revision_of(meta: &HashMap<Bytes, Bytes>) -> Result<Revision, Error> {
    Ok(revision_row(meta, REVISION)?.unwrap_or(Revision(1)))
}

fn revision_row(meta: &HashMap<Bytes, Bytes>, row: &'static [u8]) -> Result<Option<Revision>, Error> {
    let Some(value) = meta.get(row) else {
        return Ok(None);
    };
    let bytes: [u8; 8] = value.as_ref().try_into().map_err(|source: std::array::TryFromSliceError| {
        storage::Error::Damaged {
            location: format!("meta row {}", String::from_utf8_lossy(row)),
            detail: source.to_string(),
        }
    })?;
    let revision = i64::from_be_bytes(bytes);
    if !(0..MAX_REVISION).contains(&revision) {
        let location = format!("meta row {}", String::from_utf8_lossy(row));
        return Err(
            storage::Error::Damaged { location, detail: format!("{revision} is out of range") }.into()
        );
    }
    Ok(Some(Revision(revision)))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::base::ids::{LogIndex, LogPosition, Term};
    use crate::storage::{MemoryStore, StoreBatch, StoredChange, TableWrite};
    use crate::wire::KeyValue;

    /// A snapshot from another member may contain a pair with a malformed value. Recovery must reject it, although the
    /// index does not need the value.
    #[test]
    fn a_pair_with_an_invalid_value_is_damaged() {
        let pair = KeyValue {
            key: "key".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            ..KeyValue::default()
        };
        let refuses = |value: &[u8]| {
            let pair = [&pair.encode_to_vec(), value].concat().into();
            let change = StoredChange { at: FullRevision::new(2, 0), tombstone: false, pair };
            let mut recovery = Recovery::default();
            recovery.add((&change).into());
            recovery.failed.is_some()
        };
        // Field 5, the value, is valid as bytes but not as an integer.
        assert!(!refuses(&[5 << 3 | 2, 1, b'v']));
        assert!(refuses(&[5 << 3, 1]));
    }

    /// A corrupt store may contain a batch's changes without the meta row for their revision.
    #[test]
    fn changes_beyond_store_revision_are_corruption() {
        let change = |revision: i64| {
            let pair = KeyValue {
                key: "key".into(),
                create_revision: 2,
                mod_revision: revision,
                version: revision - 1,
                ..KeyValue::default()
            };
            let at = FullRevision::new(revision, 0);
            StoredChange { at, tombstone: false, pair: pair.encode_to_vec().into() }
        };
        let write = |changes: Vec<StoredChange>, revision: i64| {
            let value = Some(Bytes::copy_from_slice(&revision.to_be_bytes()));
            let tables = vec![TableWrite { table: Table::Meta, key: Bytes::from_static(REVISION), value }];
            let store = Arc::new(MemoryStore::new());
            let applied = LogPosition { index: LogIndex(1), term: Term(1) };
            store.write(&StoreBatch { applied, changes: changes.clone(), tables }).expect("written");
            let mut recovery = Recovery::default();
            changes.iter().for_each(|change| recovery.add(change.into()));
            recovery.finish(store)
        };
        let right = write(vec![change(2), change(3)], 3).expect("recovered");
        assert_eq!(right.keyspace.revision(), Revision(3));
        let wrong = write(vec![change(2), change(3)], 2).err().expect("refused");
        assert!(wrong.to_string().contains("changed at 3, but the current revision is 2"), "{wrong}");
    }
}
