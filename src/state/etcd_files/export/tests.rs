//! Tests that an export, which takes its changes and their lengths from the index, matches the store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::bbolt;
use super::*;
use crate::base::ids::{LeaseId, LogPosition};
use crate::state::members::Membership;
use crate::state::mvcc::{self, KeyRange, Keyspace, bump_marker, meta_rows};
use crate::storage::{MemoryStore, Removal, Store, StoreBatch, StoredChange};
use crate::tests::seeds::seeds;
use crate::wire::KeyValue;

/// Streams an export into a file, and returns the entries of its `key` bucket.
fn exported(source: SnapshotSource) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
    let export = Export::new(source);
    let layout = export.layout()?;
    let mut bytes = layout.encode();
    let written = export.write(&mut |page| {
        bytes.extend(page);
        Ok(())
    })?;
    assert_eq!((written, bytes.len() as u64), (layout, layout.bytes()));
    let path = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&path, bytes).expect("written");
    let (file, mut entries) = (bbolt::File::open(path.path()).expect("the file is valid"), Vec::new());
    let visited =
        file.visit(&file.buckets().expect("the file is valid")[KEYS.as_bytes()], &mut |key, value| {
            entries.push((key.to_vec(), value));
            Ok(())
        });
    visited.expect("the file is valid");
    Ok(entries)
}

fn entry(change: &StoredChange) -> (Vec<u8>, Bytes) {
    (revision_key(change.at, change.tombstone).to_vec(), change.pair.clone())
}

fn change(revision: i64, tombstone: bool, value: Bytes) -> StoredChange {
    let (key, version) = (Bytes::from(vec![b'k'; 200]), revision - 1);
    let pair = KeyValue { key, create_revision: 2, mod_revision: revision, version, value, lease: 0 };
    StoredChange { at: FullRevision::new(revision, 0), tombstone, pair: pair.encode_to_vec().into() }
}

/// Writes `changes` to `store`, and captures its state.
fn source_of(store: &Arc<MemoryStore>, changes: &[StoredChange]) -> SnapshotSource {
    let (applied, tables) = (LogPosition::default(), meta_rows(Revision(9), None, None));
    store.write(&StoreBatch { applied, changes: changes.to_vec(), tables }).expect("written");
    capture(&Keyspace::recover(store.clone()).expect("recovered").keyspace)
}

fn capture(keyspace: &Keyspace) -> SnapshotSource {
    let pinned = keyspace.pinned_snapshot(Instant::now() + Duration::from_hours(1));
    SnapshotSource::new(LogPosition::default(), pinned, Membership::new(Vec::new()), Vec::new(), 0)
}

#[test]
fn an_export_has_the_changes_that_a_scan_keeps() {
    for seed in seeds(20) {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("recovered").keyspace;
        for _ in 0..600 {
            let mut write = keyspace.write();
            for _ in 0..random.random_range(1..5) {
                let key = Bytes::from(vec![b'k'; random.random_range(100..160)]);
                match random.random_range(0..3) {
                    0 => drop(write.delete_range(&KeyRange::One(key))),
                    _ => write.put(key, vec![1; random.random_range(0..2000)].into(), LeaseId(0)),
                }
            }
        }
        keyspace.compact(random.random_range(0..=keyspace.revision().0)).expect("compacted");
        keyspace.prune(random.random_range(0..4));
        keyspace.publish();
        let source = capture(&keyspace);
        let (mut expected, mut next) = (Vec::new(), Some(FullRevision::default()));
        while let Some(from) = next {
            let slice = source.changes(from).expect("the store is read");
            expected.extend(slice.changes.iter().map(entry));
            next = slice.next;
        }
        assert!(exported(source).expect("exported") == expected, "seed {seed}");
    }
}

/// The index has no length for a superseded pair of 16 MiB, for a tombstone, or for the marker of `--bump-revision`.
#[test]
fn changes_without_a_length_in_the_index_are_exported() {
    let changes = [
        change(2, false, vec![1; 16 << 20].into()),
        change(3, true, "ignored".into()),
        bump_marker(FullRevision::new(9, 0)),
    ];
    let mut expected: Vec<_> = changes.iter().map(entry).collect();
    expected[1].1 = KeyValue { key: vec![b'k'; 200].into(), ..KeyValue::default() }.encode_to_vec().into();
    expected[2].1 = Bytes::new();
    assert!(exported(source_of(&Arc::default(), &changes)).expect("exported") == expected);
}

#[test]
fn a_change_that_the_store_has_lost_fails_the_export() {
    let store = Arc::default();
    let source = source_of(&store, &[change(2, false, "value".into())]);
    store.remove(&Removal::of_all(FullRevision::default(), Revision(9), 9), &mut |_| false).expect("removed");
    assert!(matches!(exported(source), Err(Error::Keyspace(mvcc::Error::MissingPair { .. }))));
}
