//! Tests of how reads access the store, and which threads they may block.

use std::sync::atomic::AtomicBool;

use super::*;
use crate::base::ids::{LeaseId, LogPosition};
use crate::state::mvcc::{ChangeKind, Compaction, KeyRange, Keyspace, Publication};
use crate::storage::{MemoryStore, StoreBatch};
use crate::wire::etcdserverpb::RangeRequest;

fn key_space() -> (Arc<MemoryStore>, Keyspace) {
    let store = Arc::new(MemoryStore::default());
    let keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    store.take_read_counts();
    (store, keyspace)
}

/// Puts `keys` keys, each at its own revision.
fn put(keyspace: &mut Keyspace, keys: usize) {
    for number in 0..keys {
        let key = format!("key-{number:05}").into();
        keyspace.write().put(key, "value".into(), LeaseId(0));
    }
}

/// Writes a batch to the store and trims the write buffer, as the store thread does.
fn persist(store: &dyn Store, write_buffer: &WriteBuffer, batch: &Publication) {
    let (changes, tables) = (batch.stored.clone(), batch.tables.clone());
    store.write(&StoreBatch { applied: LogPosition::default(), changes, tables }).expect("written");
    write_buffer.remove_written(batch.stored.last().expect("the batch has changes").at);
}

fn all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

/// A range inside `apply` blocks all writes, so it must not read each pair from the store separately.
#[test]
fn a_range_over_unpublished_puts_batches_its_reads() {
    let (store, mut keyspace) = key_space();
    put(&mut keyspace, 1000);
    let batch = keyspace.publish();
    persist(&*store, &keyspace.write_buffer(), &batch);
    // Leave two puts in the write buffer and two unpublished. In each group, one key already exists and one is new.
    for keys in [["key-00001", "new-1"], ["key-00500", "new-2"]] {
        keyspace.publish();
        for key in keys {
            keyspace.write().put(key.into(), "newer".into(), LeaseId(0));
        }
    }
    let sorted = RangeRequest { sort_target: 4, sort_order: 1, ..all() };
    for request in [all(), sorted] {
        let result = keyspace.write().range(&request).expect("answered");
        let pairs: Vec<_> = result.pairs.iter().map(|pair| pair.decode().expect("a pair")).collect();
        assert_eq!(pairs.len(), 1002);
        let newer: Vec<_> =
            pairs.iter().filter(|pair| pair.value == "newer").map(|pair| &pair.key[..]).collect();
        assert_eq!(newer, [&b"key-00001"[..], b"key-00500", b"new-1", b"new-2"]);
    }
    assert_eq!(store.take_read_counts().reads, 0);
}

/// Copying the whole write buffer under its lock would block `apply`.
#[test]
fn the_write_buffer_is_read_in_parts() {
    let (store, mut keyspace) = key_space();
    let batches = [(); 3].map(|()| {
        put(&mut keyspace, LOOKUP_BATCH + 100);
        keyspace.publish()
    });
    let (snapshot, write_buffer) = (keyspace.reader().snapshot(), keyspace.write_buffer());
    let mut to_persist = batches.iter().zip([0, 700, 1300]).peekable();
    let mut seen = Vec::new();
    let mut visit = |change: Change| {
        if let Some((batch, _)) = to_persist.next_if(|(_, position)| *position == seen.len()) {
            persist(&*store, &write_buffer, batch);
        }
        seen.push(change.at);
        ControlFlow::Continue(())
    };
    let last = snapshot.changes(Revision(2), Revision(i64::MAX), &mut visit).expect("read");
    assert_eq!(last, keyspace.revision());
    assert!(seen.iter().eq(batches.iter().flat_map(|batch| &batch.stored).map(|change| &change.at)));
    assert!(store.take_read_counts().scans > 0, "the write buffer was copied at once");
}

/// A stand-in for a pair's bytes that records, when dropped, whether the write buffer is unlocked.
struct LockProbe {
    write_buffer: WriteBuffer,
    is_free: Arc<AtomicBool>,
}

impl AsRef<[u8]> for LockProbe {
    fn as_ref(&self) -> &[u8] {
        b"pair"
    }
}

impl Drop for LockProbe {
    fn drop(&mut self) {
        self.is_free.store(self.write_buffer.0.changes.try_read().is_some(), Ordering::Relaxed);
    }
}

/// Freeing a 64 MiB store batch is slow, and must not block `apply` on the write buffer's lock.
#[test]
fn written_changes_are_freed_without_the_lock() {
    let (write_buffer, is_free) = (WriteBuffer::default(), Arc::new(AtomicBool::new(false)));
    let pair = Bytes::from_owner(LockProbe { write_buffer: write_buffer.clone(), is_free: is_free.clone() });
    let at = FullRevision::new(2, 0);
    write_buffer.append(&[StoredChange { at, tombstone: false, pair }]);
    write_buffer.remove_written(at);
    assert!(is_free.load(Ordering::Relaxed));
}

/// A range that specifies no revision must not fail with `Compacted`.
#[test]
fn range_is_retried_after_concurrent_compaction() {
    let (store, mut keyspace) = key_space();
    let reader = keyspace.reader();
    put(&mut keyspace, 10);
    persist(&*store, &keyspace.write_buffer(), &keyspace.publish());
    let (snapshot, before) = (reader.snapshot(), keyspace.revision());
    put(&mut keyspace, 10);
    keyspace.compact(keyspace.revision().0).expect("compacted");
    persist(&*store, &keyspace.write_buffer(), &keyspace.publish());
    let mut compaction = Compaction::begin(&reader);
    while compaction.step(100).expect("removed") {}
    assert!(matches!(snapshot.range(&all()), Err(Error::Compacted)));
    let range = |revision| {
        let request = RangeRequest { revision, ..all() };
        reader.read(snapshot.clone(), |snapshot| snapshot.range(&request))
    };
    let result = range(0).expect("answered");
    assert_eq!((result.revision, result.pairs.len()), (keyspace.revision(), 10));
    assert!(matches!(range(before.0), Err(Error::Compacted)));
}

/// A key is put and then deleted within the compacted revision. A watch from that revision must not see the put.
#[test]
fn changes_removed_by_a_compaction_are_not_visited() {
    let (store, mut keyspace) = key_space();
    put(&mut keyspace, 1);
    let mut command = keyspace.write();
    command.put("gone".into(), "new".into(), LeaseId(0));
    command.delete_range(&KeyRange::One("gone".into()));
    drop(command);
    persist(&*store, &keyspace.write_buffer(), &keyspace.publish());
    let compacted = keyspace.revision();
    keyspace.compact(compacted.0).expect("compacted");
    keyspace.publish();
    let mut seen = Vec::new();
    let mut visit = |change: Change| {
        seen.push((change.key, change.kind));
        ControlFlow::Continue(())
    };
    keyspace.reader().snapshot().changes(compacted, Revision(i64::MAX), &mut visit).expect("read");
    assert_eq!(seen, [("gone".into(), ChangeKind::Delete)]);
}

/// A lost pair must not be reported as `Compacted`. `apply` assumes that all members get that error, and would skip a
/// write that its peers perform.
#[test]
fn missing_pair_below_compacted_revision_is_corruption() {
    let (store, mut keyspace) = key_space();
    put(&mut keyspace, 3);
    keyspace.compact(4).expect("compacted");
    let mut batch = keyspace.publish();
    batch.stored.remove(0);
    persist(&*store, &keyspace.write_buffer(), &batch);
    assert!(matches!(keyspace.write().get(b"key-00000"), Err(Error::MissingPair { .. })));
    let snapshot = keyspace.reader().snapshot();
    assert!(matches!(snapshot.range(&all()), Err(Error::MissingPair { .. })));
    assert!(matches!(snapshot.previous(b"key-00000", Revision(5)), Err(Error::MissingPair { .. })));
}

/// The store may remove a version before the index is pruned.
#[test]
fn compacted_previous_pair_is_not_corruption() {
    let (store, mut keyspace) = key_space();
    (0..2).for_each(|_| put(&mut keyspace, 1));
    keyspace.compact(3).expect("compacted");
    persist(&*store, &keyspace.write_buffer(), &keyspace.publish());
    let mut compaction = Compaction::begin(&keyspace.reader());
    while compaction.step(100).expect("removed") {}
    assert!(matches!(keyspace.reader().snapshot().previous(b"key-00000", Revision(3)), Ok(None)));
}

/// A key is put and deleted within one revision, and a compaction at that revision removes the put during the read.
#[test]
fn a_selected_change_that_a_compaction_removes_is_not_corruption() {
    let (store, mut keyspace) = key_space();
    let (reader, range) = (keyspace.reader(), KeyRange::One("gone".into()));
    let mut command = keyspace.write();
    command.put("gone".into(), "new".into(), LeaseId(0));
    command.delete_range(&range);
    drop(command);
    put(&mut keyspace, 10);
    persist(&*store, &keyspace.write_buffer(), &keyspace.publish());
    let before = reader.snapshot();
    keyspace.compact(2).expect("compacted");
    keyspace.publish();
    let mut compaction = Compaction::begin(&reader);
    while compaction.step(100).expect("removed") {}
    let kinds = |snapshot: &Snapshot| {
        let selected = snapshot.select_changes([&range].into_iter(), Revision(2)..=Revision(12), 10, 10);
        let mut kinds = Vec::new();
        let read = selected.expect("the key has few changes").read(&mut |change| {
            kinds.push(change.kind);
            ControlFlow::Continue(())
        });
        read.map(|_| kinds)
    };
    assert!(matches!(kinds(&before), Err(Error::Compacted)));
    assert_eq!(kinds(&reader.snapshot()).expect("read"), [ChangeKind::Delete]);
}
