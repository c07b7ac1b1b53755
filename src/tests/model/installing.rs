//! Tests crashes while a snapshot is being received and installed next to the live store. After a restart, the member
//! must have either the old or the new state, depending on whether the WAL continues after the snapshot, and never a
//! mixture.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use crate::base::ids::{LogIndex, LogPosition, Revision, Term};
use crate::pipeline::apply::{Applier, Unobserved};
use crate::pipeline::consensus::Progress;
use crate::pipeline::persist::{Mailbox, Persist, PersistOptions, PersistParts};
use crate::server::persist_metrics;
use crate::state::ReplicatedState;
use crate::state::command::{Batch, Kind};
use crate::state::members::Membership;
use crate::state::mvcc::{Keyspace, Reader, WriteBuffer};
use crate::state::snapshot::{Error, Importer, SnapshotSource};
use crate::storage::disk::Fault;
use crate::storage::{DiskStore, DiskStoreOptions, Error as StoreError, MemoryStore, Store, StoreBatch};
use crate::tests::support::{METRICS, copy_directory};
use crate::wire::etcdserverpb::PutRequest;

const SMALL_CACHES: DiskStoreOptions = DiskStoreOptions { cache_bytes: 1 << 20, engine_cache_bytes: 1 << 20 };
const WITHOUT_PAUSES: PersistOptions = PersistOptions {
    batch_interval: Duration::ZERO,
    small_batch_interval: Duration::ZERO,
    compaction_batch: 10,
    compaction_pause: Duration::ZERO,
};

fn position(index: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(2) }
}

struct Member {
    applier: Applier,
    reader: Reader,
    write_buffer: WriteBuffer,
}

/// Returns a member that has applied and stored `entries` entries, each with one put of a value of `length` bytes.
fn member(store: Arc<dyn Store>, entries: u64, length: usize) -> Member {
    let (state, _) = ReplicatedState::recover(store.clone()).expect("the state is recovered");
    let (reader, write_buffer) = (state.keyspace.reader(), state.keyspace.write_buffer());
    let mut applier = Applier::new(state, store.applied());
    for index in store.applied().index.0 + 1..=entries {
        let key = format!("key{index}").into_bytes().into();
        let put = PutRequest { key, value: vec![b'v'; length].into(), ..PutRequest::default() };
        let batch = Batch { proposer: 1, sequence: index, commands: vec![Kind::Put(put).into()] };
        applier
            .apply(position(index), &batch.encode_to_vec().into(), &mut Unobserved)
            .expect("the entry is applied");
    }
    let published = applier.publish();
    if published.store_batch.applied.index > store.applied().index {
        store.write(&published.store_batch).expect("the batch is written");
        store.flush().expect("the store is flushed");
    }
    Member { applier, reader, write_buffer }
}

fn snapshot_chunks(entries: u64, length: usize) -> Vec<Bytes> {
    let Member { applier, .. } = member(Arc::new(MemoryStore::new()), entries, length);
    let capture = applier.capture(Instant::now() + Duration::from_hours(1));
    capture.chunks().map(|chunk| chunk.expect("the piece is read")).collect()
}

/// Opens a disk store, retrying while it is locked. The engine releases its lock some time after its last handle is
/// dropped.
fn open_store(directory: &Path, begins_after: Option<LogPosition>) -> Result<DiskStore, StoreError> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match DiskStore::open_unchanged(directory, &SMALL_CACHES, begins_after, &mut |_| ()) {
            Err(StoreError::Locked { .. }) if Instant::now() < deadline => std::thread::yield_now(),
            opened => return opened.and_then(|store| store.check_space(0).map(|()| store)),
        }
    }
}

fn importer(directory: &Path) -> Importer {
    let path = directory.to_owned();
    Importer::new(move || Ok(Arc::new(DiskStore::create_staged(&path, &SMALL_CACHES)?) as Arc<dyn Store>))
}

fn databases(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory)
        .expect("the directory is listed")
        .map(|entry| entry.expect("the directory entry is read").file_name());
    let mut names: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    names.retain(|name| name.starts_with("db-"));
    names.sort();
    names
}

/// Returns a copy of the directory, which stands for the state that a crash would leave right now.
fn crash_copy(directory: &Path) -> TempDir {
    let copy = tempfile::tempdir().expect("a temporary directory is created");
    copy_directory(directory, copy.path());
    copy
}

/// Opens the store as a restart after a crash would, and checks its data. Returns the index of the last applied entry.
fn recovered_entry(directory: &Path, begins_after: Option<LogPosition>) -> Result<u64, StoreError> {
    let store: Arc<dyn Store> = Arc::new(open_store(directory, begins_after)?);
    let applied = store.applied().index.0;
    let recovered = Keyspace::recover(store).expect("the data is complete");
    assert_eq!(recovered.keyspace.revision().0, applied as i64 + 1, "each entry has one put");
    assert_eq!(recovered.keyspace.reader().live_keys(), applied, "keys of two states are mixed");
    assert_eq!(databases(directory).len(), 1, "the other database was not removed");
    Ok(applied)
}

/// Checks crash recovery while the received snapshot is incomplete: startup recovers the old state, or fails if the WAL
/// depends on the snapshot.
fn check_incomplete_snapshot(directory: &Path) {
    let copy = crash_copy(directory);
    assert_eq!(recovered_entry(copy.path(), None).expect("the old state is recovered"), 5);
    let copy = crash_copy(directory);
    let refused = recovered_entry(copy.path(), Some(position(40))).expect_err("the snapshot is incomplete");
    assert!(refused.to_string().contains("begins after a received snapshot of entry 40"), "{refused}");
}

/// Checks crash recovery once the received snapshot is complete: startup recovers the new state if the WAL continues
/// after the snapshot, and the old state otherwise.
fn check_complete_snapshot(directory: &Path) {
    let copy = crash_copy(directory);
    assert_eq!(recovered_entry(copy.path(), None).expect("the old state is recovered"), 5);
    let copy = crash_copy(directory);
    assert_eq!(recovered_entry(copy.path(), Some(position(40))).expect("the new state is recovered"), 40);
}

#[test]
fn a_crash_during_an_install_never_mixes_states() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory is created");
    let directory = temp_dir.path();
    // Make the snapshot large enough to need several store batches.
    let sent = snapshot_chunks(40, 300_000);
    assert!(sent.len() > 8);
    let store = Arc::new(open_store(directory, None).expect("the store opens"));
    let Member { mut applier, .. } = member(store.clone(), 5, 10);
    check_incomplete_snapshot(directory);
    let importer = importer(directory);
    let mut incoming = importer.begin().expect("the importer is free");
    check_incomplete_snapshot(directory);
    for (number, chunk) in sent.iter().enumerate() {
        incoming.write(chunk).expect("the piece is valid");
        if number % 3 == 0 {
            check_incomplete_snapshot(directory);
        }
    }
    check_incomplete_snapshot(directory);
    // Defragmentation creates a copy of the old store. Startup must not mistake that copy for the received snapshot.
    while store.defragment(1 << 20).expect("the defragmentation continues") {}
    check_incomplete_snapshot(directory);
    let received = incoming.finish().expect("the data is complete");
    check_complete_snapshot(directory);
    let before_activation = crash_copy(directory);
    let store_swap = applier.install(received);
    check_complete_snapshot(directory);
    store_swap.staged_store.activate().expect("the new store is activated");
    store_swap.staged_store.activate().expect("a repeated activation has no effect");
    assert_eq!(databases(directory), ["db-4294967296"]);
    for begins_after in [None, Some(position(40))] {
        let copy = crash_copy(directory);
        assert_eq!(recovered_entry(copy.path(), begins_after).expect("the new state is recovered"), 40);
    }
    // Simulate a crash after the file `CURRENT`, which names the live database, was replaced but before the old store
    // was removed, and then a crash just before `CURRENT` was replaced.
    let copy = crash_copy(before_activation.path());
    fs::copy(directory.join("CURRENT"), copy.path().join("CURRENT")).expect("the file is copied");
    assert_eq!(recovered_entry(copy.path(), Some(position(40))).expect("the new state is recovered"), 40);
    let copy = crash_copy(before_activation.path());
    fs::copy(directory.join("CURRENT"), copy.path().join("CURRENT.new")).expect("the file is copied");
    assert_eq!(recovered_entry(copy.path(), Some(position(40))).expect("the new state is recovered"), 40);
    // After the install, another snapshot can be received. Dropping it, whether partial or complete, leaves no files.
    drop(importer.begin().expect("the importer is free"));
    assert_eq!(databases(directory), ["db-4294967296"]);
    let mut next = importer.begin().expect("the importer is free");
    for chunk in snapshot_chunks(50, 10) {
        next.write(&chunk).expect("the piece is valid");
    }
    drop(next.finish().expect("the snapshot is complete"));
    assert_eq!(databases(directory), ["db-4294967296"]);
}

/// The WAL starts before the store's last applied entry, so it does not depend on the received snapshot.
#[test]
fn an_unused_snapshot_is_removed_at_startup() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory is created");
    let store = Arc::new(open_store(temp_dir.path(), None).expect("the store opens"));
    drop(member(store.clone(), 5, 10));
    let mut incoming = importer(temp_dir.path()).begin().expect("the importer is free");
    for chunk in snapshot_chunks(40, 10) {
        incoming.write(&chunk).expect("the piece is valid");
    }
    let received = incoming.finish().expect("the data is complete");
    received.keep_files();
    drop(received);
    drop(store);
    assert_eq!(recovered_entry(temp_dir.path(), Some(position(3))).expect("the store opens"), 5);
}

#[test]
fn a_snapshot_without_disk_space_is_refused_early() {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    drop(member(store.clone(), 3, 10));
    let keyspace = Keyspace::recover(store).expect("the key space is recovered").keyspace;
    let pinned = keyspace.pinned_snapshot(Instant::now() + Duration::from_secs(60));
    let huge = SnapshotSource::new(position(3), pinned, Membership::default(), Vec::new(), 1 << 50);
    let header = huge.chunks().next().expect("a snapshot has a header").expect("the header is read");
    let temp_dir = tempfile::tempdir().expect("a temporary directory is created");
    drop(open_store(temp_dir.path(), None).expect("the store opens"));
    let refused = importer(temp_dir.path()).begin().expect("the importer is free").write(&header);
    assert!(matches!(refused, Err(Error::Store(StoreError::Full { .. }))), "{refused:?}");
    assert_eq!(databases(temp_dir.path()), ["db-1"]);
}

/// After a snapshot is installed, batches go to the new store, and the old store receives no further writes.
#[test]
fn batches_after_an_install_reach_the_new_store() {
    let old = Arc::new(MemoryStore::new());
    let Member { mut applier, reader, write_buffer } = member(old.clone(), 5, 10);
    let progress = Arc::new(Progress::default());
    let parts = PersistParts {
        store: old.clone(),
        reader,
        write_buffer,
        progress: progress.clone(),
        metrics: persist_metrics(&METRICS),
    };
    let (mut persist, _) = Persist::new(parts, false);
    let mailbox = Mailbox::default();
    let store_batch = |index: u64| StoreBatch { applied: position(index), ..StoreBatch::default() };
    mailbox.put(store_batch(6), Some(Revision(3)));
    let store = Arc::new(MemoryStore::new());
    let into = store.clone();
    let importer = Importer::new(move || Ok(into.clone() as Arc<dyn Store>));
    let mut incoming = importer.begin().expect("the importer is free");
    for chunk in snapshot_chunks(40, 10) {
        incoming.write(&chunk).expect("the piece is valid");
    }
    let defragmented = mailbox.defragment();
    mailbox.install(applier.install(incoming.finish().expect("the snapshot is complete")));
    mailbox.put(store_batch(41), None);
    mailbox.close();
    persist.run(&mailbox, &WITHOUT_PAUSES).expect("the store's thread ends without an error");
    assert_eq!((old.applied(), store.applied()), (position(5), position(41)));
    assert_eq!(progress.flushed(), LogIndex(41));
    assert_eq!(defragmented.blocking_recv().expect("the defragmentation is answered"), Ok(()));
    assert!(!persist.is_compacting(), "the compaction of the old store continues");
    importer.begin().expect("the next snapshot can be received");
}

/// Guards against this bug: a shutdown dropped the batch that was waiting for free space, but wrote the next batch. The
/// next startup then skipped the entries of the dropped batch.
#[test]
fn shutdown_on_a_full_disk_skips_no_batch() {
    let store = Arc::new(MemoryStore::new());
    let Member { reader, write_buffer, .. } = member(store.clone(), 5, 10);
    let (progress, metrics) = (Arc::new(Progress::default()), persist_metrics(&METRICS));
    let (mut persist, _) =
        Persist::new(PersistParts { store: store.clone(), reader, write_buffer, progress, metrics }, false);
    let (mailbox, calls) = (Mailbox::default(), store.calls());
    let put = |index| mailbox.put(StoreBatch { applied: position(index), ..StoreBatch::default() }, None);
    put(6);
    store.fail_at(0, Fault::Full);
    std::thread::scope(|scope| {
        scope.spawn(|| persist.run(&mailbox, &WITHOUT_PAUSES).expect("a full disk is no error"));
        while store.calls() == calls {
            std::thread::yield_now();
        }
        store.fail_at(0, Fault::Full);
        put(7);
        mailbox.close();
    });
    // If this thread was descheduled for long, both batches may have been written, which takes six store calls: two
    // failures, two writes and two flushes.
    assert!(store.applied().index < LogIndex(7) || store.calls() - calls >= 6, "batch 6 was skipped");
}
