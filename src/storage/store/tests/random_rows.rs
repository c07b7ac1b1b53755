//! Tests stores whose database rows or block files have been modified.

use super::*;
use crate::storage::blocks::tests::random_row;
use crate::storage::checksum;

/// Writes a store, modifies its rows with `change`, and reads everything after a restart. Asserts that any `Damaged`
/// error includes the store's path.
fn with_rows(change: impl FnOnce(&DiskStore)) -> Result<Contents, Error> {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let changes = vec![super::change(2, 0, 100_000, false), super::change(3, 0, 10, false)];
    store.write(&StoreBatch { applied: position(1), changes, tables: Vec::new() }).expect("written");
    change(&store);
    store.flush().expect("flushed");
    drop(store);
    let found = read_all(directory.path());
    if let Err(Error::Damaged { location, .. }) = &found {
        let store = directory.path().display().to_string();
        assert!(location.starts_with(&store), "{location} does not name the store");
    }
    found
}

fn put(store: &DiskStore, key: Vec<u8>, row: Option<Vec<u8>>) {
    let mut rows = RowBatch::default();
    match row {
        Some(row) => rows.put(key, row),
        None => rows.remove(key, 0),
    }
    store.engine.apply(&rows, BallastShare::StoreBatch, || ()).expect("applied");
}

/// Flips single bits in a block file, then truncates it, and finally removes it.
#[test]
fn a_damaged_block_file_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let mut changes: Vec<_> = (2..60).map(|main| change(main, 0, 500, false)).collect();
    changes.push(change(60, 0, 100_000, false));
    store.write(&StoreBatch { applied: position(1), changes, tables: Vec::new() }).expect("written");
    drop(store);
    let intact = read_all(directory.path()).expect("whole");
    assert_eq!(intact.2[58].pair.len(), 100_000);
    let path = directory.path().join("blocks-0/1");
    let bytes = fs::read(&path).expect("read");
    for offset in [0, 3, 4, 900, 99_000, bytes.len() - 1] {
        let mut changed = bytes.clone();
        changed[offset] ^= 8;
        fs::write(&path, changed).expect("written");
        let found = read_all(directory.path());
        assert!(matches!(found, Err(Error::Damaged { .. })), "byte {offset}");
    }
    fs::write(&path, &bytes[..bytes.len() - 1]).expect("written");
    assert!(matches!(read_all(directory.path()), Err(Error::Damaged { .. })));
    fs::remove_file(&path).expect("removed");
    assert!(matches!(read_all(directory.path()), Err(Error::Damaged { .. })));
    fs::write(&path, bytes).expect("written");
    assert!(read_all(directory.path()).expect("whole") == intact);
}

#[test]
fn invalid_keys_are_damage() {
    for key in [&b"b"[..], b"b123", b"bxxxxxxxxxxxxxxxxxxx"] {
        let found = with_rows(|store| put(store, key.to_vec(), Some(checksum::seal(b"x"))));
        assert!(matches!(found, Err(Error::Damaged { .. })), "{key:?}");
    }
}

#[test]
fn random_rows_are_read_or_damage() {
    let (mut read, mut reported) = (0, 0);
    for seed in 0..crate::tests::seeds::cases(60) {
        let mut random = SmallRng::seed_from_u64(seed);
        let found = with_rows(|store| {
            for _ in 0..random.random_range(1..4) {
                let (key, row) = match random.random_range(0..6) {
                    0 => {
                        let bytes: Vec<u8> =
                            (0..random.random_range(0..60)).map(|_| random.random()).collect();
                        (tables::key(Table::Meta, b"revision"), checksum::seal(&bytes))
                    }
                    _ => random_row(&mut random),
                };
                put(store, key, Some(row));
            }
        });
        match found {
            Ok((_, _, changes, _)) => {
                assert!(changes.windows(2).all(|pair| pair[0].at < pair[1].at), "seed {seed}");
                read += 1;
            }
            Err(Error::Damaged { .. }) => reported += 1,
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    assert!(
        crate::tests::seeds::scale() < 1.0 || (read > 5 && reported > 5),
        "{read} read, {reported} reported"
    );
}
