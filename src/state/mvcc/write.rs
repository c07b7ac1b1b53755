//! Writes to the key space, and assigns revisions. Each command uses one `TxnWrite`, and each batch of commands is
//! published to readers at once. Only `apply` writes, in raft log order.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{self, WireType, int64};

use super::compaction_hashes::IncompleteHash;
use super::history::Version;
use super::range::KeyRange;
use super::read::{Reader, SharedOwner, Snapshot, View};
use super::source::{ReadOptions, Source};
use super::{Change, ChangeKind, Error, RangeResult, WriteBuffer};
use crate::base::ids::{FullRevision, LeaseId, Revision};
use crate::storage::{StoredChange, Table, TableWrite};
use crate::wire::etcdserverpb::RangeRequest;
use crate::wire::{EncodedKeyValue, KeyValue};

/// The keys of the meta table rows that hold the current revision, and the revisions of the last scheduled and last
/// finished compactions.
pub(super) const REVISION: &[u8] = b"revision";
pub(super) const COMPACT_SCHEDULED: &[u8] = b"compact-scheduled";
pub(super) const COMPACT_FINISHED: &[u8] = b"compact-finished";

/// The writable key space.
pub struct Keyspace {
    pub(super) view: View,
    pub(super) shared: Arc<SharedOwner>,
    /// The changes since the last publication, in the store's format.
    pub(super) pending: Vec<StoredChange>,
    pub(super) changes: Vec<Change>,
    pub(super) tables: Vec<TableWrite>,
    /// The hashes of the compactions since the last publication.
    pub(super) hashes: Vec<IncompleteHash>,
    /// The key from which the index must still be pruned for the newest compaction.
    pub(super) prune_from: Option<Vec<u8>>,
    /// The operation counts since the last publication.
    pub(super) operations: Operations,
}

/// Counts of the operations that commands requested, defined as in etcd's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// Ranges, compares, and reads of a key's previous pair.
    pub ranges: u64,
    pub puts: u64,
    /// Bytes of the keys and values put.
    pub put_bytes: u64,
    /// Delete requests, each counted once regardless of how many keys it deleted.
    pub deletes: u64,
    /// Commands that requested more than one range, put or delete.
    pub txns: u64,
}

/// The changes made by one published batch of commands.
#[derive(Debug, Default)]
pub struct Publication {
    pub revision: Revision,
    /// The changes to write to the store.
    pub stored: Vec<StoredChange>,
    pub tables: Vec<TableWrite>,
    /// The changes to send to watchers.
    pub changes: Vec<Change>,
    pub operations: Operations,
}

impl Keyspace {
    pub fn reader(&self) -> Reader {
        Reader { shared: self.shared.clone() }
    }

    pub fn write_buffer(&self) -> WriteBuffer {
        self.view.backend.write_buffer.clone()
    }

    pub fn revision(&self) -> Revision {
        self.view.revision
    }

    pub fn compacted(&self) -> Revision {
        self.view.compacted
    }

    fn source(&self) -> Source<'_> {
        let options = ReadOptions::APPLY;
        Source { view: &self.view, pending: &self.pending, shared: &self.shared, options }
    }

    /// Starts a command that may change data.
    pub fn write(&mut self) -> TxnWrite<'_> {
        let main = Revision(self.view.revision.0 + 1);
        TxnWrite { keyspace: self, main, next_sub: 0, requested: Operations::default(), ranges: Cell::new(0) }
    }

    /// Publishes all changes since the last call to all readers at once.
    pub fn publish(&mut self) -> Publication {
        // Buffer the pairs before publishing the view, because a reader of the new view may request them immediately.
        self.view.backend.write_buffer.append(&self.pending);
        // Register the hashes before publishing the view. Once a compaction is visible, a reader may request its hash,
        // and the store thread may start removing changes that the hash needs.
        self.hashes.drain(..).for_each(|hash| self.shared.hashes.add(hash));
        self.shared.view.store(Arc::new(self.view.clone()));
        let mut tables = std::mem::take(&mut self.tables);
        if !self.pending.is_empty() {
            tables.push(meta(REVISION, self.view.revision));
        }
        Publication {
            revision: self.view.revision,
            stored: std::mem::take(&mut self.pending),
            tables,
            changes: std::mem::take(&mut self.changes),
            operations: std::mem::take(&mut self.operations),
        }
    }
}

/// A command that is being applied. All its changes share one main revision. Its reads see its own changes.
pub struct TxnWrite<'a> {
    keyspace: &'a mut Keyspace,
    main: Revision,
    next_sub: u32,
    /// The operations that this command has requested so far. Ranges are counted separately in `ranges`, because reads
    /// take only `&self`.
    requested: Operations,
    ranges: Cell<u64>,
}

impl TxnWrite<'_> {
    /// Counts the operations so far as a separate command in the metrics. etcd counts the reads that choose a
    /// transaction's branch this way.
    pub fn count_as_command(&mut self) {
        let Operations { puts, put_bytes, deletes, .. } = std::mem::take(&mut self.requested);
        let ranges = self.ranges.take();
        let total = &mut self.keyspace.operations;
        total.ranges += ranges;
        total.puts += puts;
        total.put_bytes += put_bytes;
        total.deletes += deletes;
        total.txns += u64::from(ranges + puts + deletes > 1);
    }

    /// Returns the source for a read, and counts that read as one range in the metrics.
    pub(super) fn source_for_range(&self) -> Source<'_> {
        self.count_range();
        self.keyspace.source()
    }

    /// Returns a snapshot that includes this command's changes so far. Their pairs cannot be read through it until they
    /// are published.
    pub(super) fn snapshot(&self) -> Snapshot {
        self.keyspace.shared.snapshot(Arc::new(self.keyspace.view.clone()))
    }

    pub(crate) fn count_range(&self) {
        self.ranges.set(self.ranges.get() + 1);
    }

    /// Returns the revision that this command's reads see and its response reports.
    pub fn revision(&self) -> Revision {
        self.keyspace.view.revision
    }

    pub fn compacted(&self) -> Revision {
        self.keyspace.view.compacted
    }

    /// # Errors
    /// `Compacted`, `FutureRevision`, a storage error.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error> {
        self.source_for_range().range(request)
    }

    /// Returns the newest pair of `key`, if the key exists.
    ///
    /// # Errors
    /// A storage error.
    pub fn get(&self, key: &[u8]) -> Result<Option<EncodedKeyValue>, Error> {
        self.count_range();
        let Some(version) = self.version(key) else {
            return Ok(None);
        };
        Ok(Some(EncodedKeyValue::from_encoded(self.keyspace.source().pair(version.modified())?)))
    }

    /// Returns every existing key in the range, decoded and in order. Unless `values` is set, the value and lease are
    /// omitted, because the index does not have them.
    ///
    /// # Errors
    /// A storage error.
    pub fn pairs(&self, range: &KeyRange, values: bool) -> Result<Vec<KeyValue>, Error> {
        self.source_for_range().key_values(range, values)
    }

    /// # Errors
    /// When the stored bytes are not a valid pair.
    pub fn decode(&self, pair: &EncodedKeyValue) -> Result<KeyValue, Error> {
        pair.decode()
            .map_err(|source| Error::DamagedPair { at: FullRevision::start_of(self.revision()), source })
    }

    pub fn exists(&self, key: &[u8]) -> bool {
        self.version(key).is_some()
    }

    fn version(&self, key: &[u8]) -> Option<Version> {
        let history = self.keyspace.view.tree.get(key)?;
        (!history.newest.is_tombstone()).then_some(history.newest)
    }

    pub fn put(&mut self, key: Bytes, value: Bytes, lease: LeaseId) {
        self.requested.puts += 1;
        self.requested.put_bytes += (key.len() + value.len()) as u64;
        let modified = self.next_change();
        let mut pair = KeyValue {
            key: key.clone(),
            create_revision: self.main.0,
            mod_revision: self.main.0,
            version: 1,
            value,
            lease: lease.0,
        };
        self.keyspace.view.tree.push(&key, |before| {
            if let Some(before) = before.filter(|before| !before.is_tombstone()) {
                (pair.create_revision, pair.version) = (before.created.0, before.version + 1);
            }
            Version::put(modified, pair.encoded_len(), Revision(pair.create_revision), pair.version)
        });
        let encoded: Bytes = pair.encode_to_vec().into();
        self.keyspace.pending.push(StoredChange { at: modified, tombstone: false, pair: encoded.clone() });
        self.keyspace.changes.push(Change {
            at: modified,
            kind: ChangeKind::Put,
            key,
            pair: EncodedKeyValue::from_encoded(encoded),
            created: pair.version == 1,
        });
    }

    /// Deletes all existing keys of the range. Returns them in order.
    pub fn delete_range(&mut self, range: &KeyRange) -> Vec<Bytes> {
        self.requested.deletes += 1;
        let source = self.keyspace.source();
        let rows = source.rows(range, self.revision(), usize::MAX);
        let deletions: Vec<_> = rows.into_iter().map(|(key, _)| Deletion::new(key, self.main)).collect();
        deletions.into_iter().map(|deletion| self.delete(deletion)).collect()
    }

    /// Deletes an existing key, and returns it.
    fn delete(&mut self, deletion: Deletion) -> Bytes {
        let at = self.next_change();
        let Deletion { event_pair, key } = deletion;
        let (stored, key) = (event_pair.slice(..key.end), event_pair.slice(key));
        self.keyspace.view.tree.push(&key, |_| Version::tombstone(at));
        self.keyspace.pending.push(StoredChange { at, tombstone: true, pair: stored });
        let (kind, pair) = (ChangeKind::Delete, EncodedKeyValue::from_encoded(event_pair));
        self.keyspace.changes.push(Change { at, kind, key: key.clone(), pair, created: false });
        key
    }

    /// Allocates the next sub-revision for a change. The command's first change also advances the main revision.
    fn next_change(&mut self) -> FullRevision {
        self.keyspace.view.revision = self.main;
        let at = FullRevision { main: self.main, sub: self.next_sub };
        self.next_sub = self.next_sub.checked_add(1).expect("a command changes fewer than 2^32 keys");
        at
    }
}

/// The single copy of a deleted key. Watchers get a pair with the key and the mod revision, and the store gets a pair
/// with only the key. The encoding of the second is a prefix of the first, so both share one buffer.
struct Deletion {
    event_pair: Bytes,
    /// The position of the key in `event_pair`.
    key: Range<usize>,
}

impl Deletion {
    /// The protobuf field numbers in `KeyValue`.
    const KEY: u32 = 1;
    const MOD_REVISION: u32 = 3;

    fn new(key: &[u8], revision: Revision) -> Self {
        let prefix_bytes = encoding::key_len(Self::KEY) + encoding::encoded_len_varint(key.len() as u64);
        let revision_bytes = int64::encoded_len(Self::MOD_REVISION, &revision.0);
        let mut pair = Vec::with_capacity(prefix_bytes + key.len() + revision_bytes);
        // Protobuf omits an empty field, and HashKV covers the exact bytes of the stored pair.
        if !key.is_empty() {
            encoding::encode_key(Self::KEY, WireType::LengthDelimited, &mut pair);
            encoding::encode_varint(key.len() as u64, &mut pair);
        }
        let start = pair.len();
        pair.extend_from_slice(key);
        int64::encode(Self::MOD_REVISION, &revision.0, &mut pair);
        Self { event_pair: pair.into(), key: start..start + key.len() }
    }
}

impl Drop for TxnWrite<'_> {
    fn drop(&mut self) {
        self.count_as_command();
    }
}

pub(super) fn meta(row: &'static [u8], revision: Revision) -> TableWrite {
    let value = Bytes::copy_from_slice(&revision.0.to_be_bytes());
    TableWrite { table: Table::Meta, key: Bytes::from_static(row), value: Some(value) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStore;

    #[test]
    fn deletions_are_encoded_as_protobuf_from_one_copy_of_the_key() {
        let mut keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
        let keys = [0, 1, 127, 128, 20_000].map(|length| Bytes::from(vec![b'k'; length]));
        keys.iter().for_each(|key| keyspace.write().put(key.clone(), "value".into(), LeaseId(0)));
        keyspace.publish();
        assert_eq!(keyspace.write().delete_range(&KeyRange::Span(Bytes::new(), None)), keys);
        let Publication { revision, stored, changes, .. } = keyspace.publish();
        assert_eq!((stored.len(), changes.len()), (keys.len(), keys.len()));
        for ((key, stored), change) in keys.into_iter().zip(stored).zip(changes) {
            assert_eq!(change.key, key);
            let pair = KeyValue { key, ..KeyValue::default() };
            assert_eq!(stored.pair, pair.encode_to_vec());
            assert_eq!(change.pair, EncodedKeyValue::from(&KeyValue { mod_revision: revision.0, ..pair }));
            assert!(change.key.is_empty() || stored.pair.as_ptr() == change.pair.as_bytes().as_ptr());
        }
    }
}
