//! The blocks that a compaction reads, and those that it leaves alone.

use std::os::unix::fs::FileExt;

use super::*;
use crate::base::ids::LeaseId;
use crate::pipeline::persist::Scrub;
use crate::state::mvcc::{Compaction, Keyspace};

fn put(keyspace: &mut Keyspace, keys: impl Iterator<Item = usize>, bytes: usize) {
    keys.for_each(|key| keyspace.write().put(format!("key-{key}").into(), vec![1; bytes].into(), LeaseId(0)));
}

/// Compacts at the newest revision, and returns the number of removed changes.
fn compact(keyspace: &mut Keyspace, store: &DiskStore) -> u64 {
    keyspace.compact(keyspace.revision().0).expect("compacted");
    let published = keyspace.publish();
    let last = published.stored.last().expect("the test has written").at;
    let batch =
        StoreBatch { applied: LogPosition::default(), changes: published.stored, tables: published.tables };
    store.write(&batch).expect("written");
    keyspace.write_buffer().remove_written(last);
    let mut compaction = Compaction::begin(&keyspace.reader());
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
    let round = (0..4).try_for_each(|_| scrub.step(&*store, &|| ()));
    assert!(matches!(round, Err(Error::Damaged { .. })), "{round:?}");
}

/// Otherwise each file would stay open for ever, because of one old block or one large pair.
#[test]
fn sparse_files_are_emptied_without_garbage_in_them() {
    for bytes in [16_000, 100_000] {
        let directory = tempfile::tempdir().expect("a directory");
        let mut store = open(directory.path());
        crate::storage::blocks::tests::limit_files(&mut store.blocks, 1 << 20);
        let store = Arc::new(store);
        let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
        put(&mut keyspace, 0..100, bytes);
        compact(&mut keyspace, &store);
        put(&mut keyspace, (0..100).filter(|key| key % 20 != 0), bytes);
        compact(&mut keyspace, &store);
        assert!(directory.path().join("blocks-0/1").exists());
        put(&mut keyspace, 100..101, 10);
        assert_eq!(compact(&mut keyspace, &store), 0);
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
