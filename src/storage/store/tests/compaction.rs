//! Tests which blocks a compaction reads, and which it skips.

use std::os::unix::fs::FileExt;

use super::*;
use crate::base::ids::LeaseId;
use crate::pipeline::persist::Scrub;
use crate::state::mvcc::{Compaction, KeyRange, Keyspace};

pub fn put(keyspace: &mut Keyspace, keys: impl Iterator<Item = usize>, bytes: usize) {
    keys.for_each(|key| keyspace.write().put(format!("key-{key}").into(), vec![1; bytes].into(), LeaseId(0)));
}

/// Writes the pending changes to the store, and starts a compaction at the newest revision.
fn start_compaction(keyspace: &mut Keyspace, store: &DiskStore) -> Compaction {
    keyspace.compact(keyspace.revision().0).expect("compacted");
    let published = keyspace.publish();
    let last = published.stored.last().expect("the test has written").at;
    let batch =
        StoreBatch { applied: LogPosition::default(), changes: published.stored, tables: published.tables };
    store.write(&batch).expect("written");
    keyspace.write_buffer().remove_written(last);
    Compaction::begin(&keyspace.reader())
}

/// Compacts at the newest revision, and returns the number of removed changes.
pub fn compact(keyspace: &mut Keyspace, store: &DiskStore) -> u64 {
    let mut compaction = start_compaction(keyspace, store);
    while compaction.step(1000).expect("stepped") {}
    compaction.finished().expect("the hash is complete");
    compaction.removed()
}

#[test]
fn blocks_without_garbage_are_left_to_the_scrub() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    put(&mut keyspace, 0..3000, 1000);
    assert_eq!(compact(&mut keyspace, &store), 0);
    let mut scrub = Scrub::new();
    (0..10).try_for_each(|_| scrub.step(&*store, &|| ())).expect("nothing is damaged");

    let blocks =
        fs::OpenOptions::new().write(true).open(directory.path().join("blocks-0/1")).expect("opened");
    blocks.write_all_at(&vec![0; 1_000_000], 1_500_000).expect("damaged");
    put(&mut keyspace, (0..1000).step_by(100).chain([2900]), 1000);
    assert_eq!(compact(&mut keyspace, &store), 11);
    let result = (0..4).try_for_each(|_| scrub.step(&*store, &|| ()));
    assert!(matches!(result, Err(Error::Damaged { .. })), "{result:?}");
}

/// A single old block or large key-value pair must not keep a whole file open forever.
#[test]
fn sparse_files_are_emptied_without_garbage_in_them() {
    for bytes in [16_000, 100_000] {
        let directory = tempfile::tempdir().expect("a directory");
        let mut store = open(directory.path());
        crate::storage::blocks::tests::limit_file_size(&mut store.blocks, 1 << 20);
        let store = Arc::new(store);
        let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
        put(&mut keyspace, 0..100, bytes);
        compact(&mut keyspace, &store);
        put(&mut keyspace, (0..100).filter(|key| key % 20 != 0), bytes);
        compact(&mut keyspace, &store);
        assert!(!directory.path().join("blocks-0/1").exists(), "with values of {bytes} bytes");
    }
}

#[test]
fn recent_blocks_follow_a_compaction() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    for keys in [(0..200).step_by(1), (0..200).step_by(3)] {
        put(&mut keyspace, keys, 1000);
        compact(&mut keyspace, &store);
        let all = || (1..300).map(|main| FullRevision::new(main, 0));
        let once: Vec<_> = all().map(|at| store.read_once(at).expect("intact")).collect();
        assert_eq!(once.iter().flatten().count(), 200);
        assert!(once.into_iter().eq(all().map(|at| store.read(at).expect("intact"))));
    }
}

/// Reads the counter `name` from the kernel's I/O statistics for this thread.
#[cfg(not(portable))]
pub fn io_count(name: &str) -> u64 {
    let text = fs::read_to_string("/proc/thread-self/io").expect("the kernel counts them");
    text.lines().find_map(|line| line.strip_prefix(name)?[2..].parse().ok()).expect("a number")
}

#[cfg(not(portable))]
#[test]
fn a_compaction_reads_only_parts_of_transactions() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    for first in (0..1000).step_by(100) {
        let mut txn = keyspace.write();
        (first..first + 100)
            .for_each(|key| txn.put(format!("key-{key}").into(), vec![1; 10_000].into(), LeaseId(0)));
    }
    compact(&mut keyspace, &store);
    put(&mut keyspace, (7..1000).step_by(50), 10);
    let before = io_count("rchar");
    assert_eq!(compact(&mut keyspace, &store), 20);
    let values = (io_count("rchar") - before) / 10_000;
    assert!(values <= 30, "{values} values were read to drop 20");
}

/// The first pass of a two-pass compaction may leave a small put of a deleted key in the store. It must then also leave
/// the tombstone, or a crash would bring the key back.
#[test]
fn a_crash_between_two_passes_resurrects_no_key() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    put(&mut keyspace, 0..30, 1000);
    put(&mut keyspace, [40; 3].into_iter(), 20_000);
    drop(keyspace.write().delete_range(&KeyRange::new(&"key-3".into(), &Bytes::new())));
    put(&mut keyspace, [40; 3].into_iter(), 20_000);
    let mut compaction = start_compaction(&mut keyspace, &store);
    compaction.use_two_passes();
    let (hash, mut counts) = (keyspace.reader().hash_kv(0).expect("hashed"), Vec::new());
    for has_more in [true, false] {
        assert_eq!(compaction.step(1000).expect("stepped"), has_more);
        let recovered = Keyspace::recover(store.clone()).expect("recovered").keyspace;
        assert_eq!(recovered.reader().hash_kv(0).expect("hashed"), hash);
        counts.push(contents(&*store).2.len());
    }
    assert_eq!((counts, compaction.removed()), (vec![32, 30], 7));
}

/// A compaction creates small blocks between those that it skips. They must be stored in files, not in database rows.
#[test]
fn rows_hold_no_closed_blocks() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    put(&mut keyspace, 0..3000, 500);
    put(&mut keyspace, (0..3000).filter(|key| key % 100 > 0 && key % 100 < 50), 500);
    assert_eq!(compact(&mut keyspace, &store), 1470);
    let mut longest = 0;
    let measure = &mut |_: &[u8], row: &[u8]| {
        longest = row.len().max(longest);
        Ok(())
    };
    store.engine.scan(b"b", measure).expect("read");
    assert_eq!(longest, 32, "a checksum, a mark, and two extents");
}
