//! Tests startup with intact, corrupt and missing block summaries (blocks without values).

use prost::Message;

use super::*;
use crate::storage::OutlinedChange;
use crate::storage::scan_chunk;
use crate::wire::KeyValue;

/// Creates changes with realistic key-value pairs. Some have a large value, and some have none.
fn pairs(mains: std::ops::Range<i64>) -> Vec<StoredChange> {
    let pair = |main: i64| {
        let length = [0, 900, 100, 2000, 1500][main as usize % 5] + 50_000 * usize::from(main % 40 == 0);
        let pair = KeyValue {
            key: format!("key {}", main % 7).into(),
            create_revision: main / 2 + 1,
            mod_revision: main,
            version: main % 3 + 1,
            value: vec![7; length].into(),
            lease: main % 2 * i64::MAX,
        };
        StoredChange { at: FullRevision::new(main, 0), tombstone: false, pair: pair.encode_to_vec().into() }
    };
    mains.map(pair).collect()
}

/// Creates and closes a store with some blocks in files. Returns its directory and all its changes.
fn written_store() -> (tempfile::TempDir, Vec<StoredChange>) {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let all = pairs(1..401);
    for (index, changes) in (1..).zip(all.chunks(100)) {
        let changes = changes.to_vec();
        store.write(&StoreBatch { applied: position(index), changes, tables: Vec::new() }).expect("written");
    }
    store.flush().expect("flushed");
    (directory, all)
}

/// A change as seen at startup: its revision, its key-value pair without the value, and the complete pair's length.
type Visited = (FullRevision, KeyValue, usize);

/// Opens a store. Also returns all changes visited while opening, and how many of them included their value.
fn open_and_visit(directory: &Path) -> Result<(DiskStore, Vec<Visited>, usize), Error> {
    let (mut visited, mut with_value) = (Vec::new(), 0);
    // sled releases its lock some time after its last handle is dropped.
    drop(try_open(directory)?);
    let mut visit = |change: OutlinedChange<'_>| {
        with_value += usize::from(change.pair.len() == change.pair_bytes);
        let pair = KeyValue::decode(change.pair).expect("a pair");
        visited.push((change.at, KeyValue { value: Bytes::new(), ..pair }, change.pair_bytes));
    };
    let store = loop {
        match DiskStore::open_unchanged(directory, &SMALL, None, &mut visit) {
            Err(Error::Locked { .. }) => std::thread::yield_now(),
            opened => break opened?,
        }
    };
    Ok((store, visited, with_value))
}

fn assert_visited(visited: &[Visited], all: &[StoredChange]) {
    let expected = all.iter().map(|change| {
        let pair = KeyValue::decode(change.pair.clone()).expect("a pair");
        (change.at, KeyValue { value: Bytes::new(), ..pair }, change.pair.len())
    });
    assert!(visited.iter().cloned().eq(expected));
}

fn verify(store: &DiskStore) -> Result<usize, Error> {
    let (mut next, mut parts) = (Some(FullRevision::default()), 0);
    while let Some(from) = next {
        next = scan_chunk(store, from..FullRevision::start_of(Revision(i64::MAX)), &mut |_| {})?;
        parts += 1;
    }
    Ok(parts)
}

fn flip(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).expect("read");
    bytes[offset] ^= 8;
    fs::write(path, bytes).expect("written");
}

#[test]
fn startup_prefers_summaries_to_blocks() {
    let (directory, all) = written_store();
    let (store, visited, with_value) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &all);
    // Only pairs with an empty value, large pairs, and the pairs of the last block are read in full.
    assert!((80..120).contains(&with_value), "{with_value}");
    assert!(contents(&store).2 == all);
    assert!(verify(&store).expect("nothing is damaged") > 0);
    assert_no_unreferenced_data(&store);
    drop(store);
    // Corrupt the summaries, as a power failure could.
    let summaries = directory.path().join("blocks-0/outlines-1");
    let length = fs::metadata(&summaries).expect("the file exists").len();
    flip(&summaries, 5000);
    let (store, visited, more) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &all);
    assert!(more > with_value && more < with_value + 40, "{more} pairs had their value, {with_value} before");
    drop(store);
    fs::File::options().write(true).open(&summaries).and_then(|file| file.set_len(length / 2)).expect("cut");
    let (store, visited, half) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &all);
    assert!(half > more + 50 && half < all.len(), "{half}");
    // The summary file was truncated, so new summaries are written at offsets that the rows of old blocks still
    // reference.
    store
        .write(&StoreBatch { applied: position(9), changes: pairs(401..801), tables: Vec::new() })
        .expect("written");
    assert_no_unreferenced_data(&store);
    drop(store);
    let (store, visited, _) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &pairs(1..801));
    assert_no_unreferenced_data(&store);
    drop(store);
    fs::remove_file(&summaries).expect("removed");
    let (_, visited, with_value) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &pairs(1..801));
    assert_eq!(with_value, 800);
}

/// Startup does not read values, so corrupt ones are found shortly afterwards. The next startup must then fail. The
/// first process may have exited because of the corruption, and the next one would otherwise do the same.
#[test]
fn values_are_verified_after_startup() {
    let read = |store: &DiskStore| {
        let all = (1..401).map(|main| store.read(FullRevision::new(main, 0)));
        all.collect::<Result<Vec<_>, _>>().map(|found| found.len())
    };
    for read_values in [verify, read] {
        assert_corruption_found_by(read_values);
    }
}

fn assert_corruption_found_by(read_values: impl Fn(&DiskStore) -> Result<usize, Error>) {
    let (directory, all) = written_store();
    let blocks = directory.path().join("blocks-0/1");
    // Flip a bit near the end of the file, after the large pairs, which startup does read.
    flip(&blocks, fs::metadata(&blocks).expect("the file exists").len() as usize - 9000);
    let (store, visited, _) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &all);
    assert!(matches!(read_values(&store), Err(Error::Damaged { .. })));
    drop(store);
    assert!(matches!(open_and_visit(directory.path()), Err(Error::Damaged { .. })));
}

#[test]
fn startup_reads_few_large_values() {
    let directory = tempfile::tempdir().expect("a directory");
    let all: Vec<_> = (1..=200).flat_map(|number| pairs(40 * number..40 * number + 1)).collect();
    let batch = StoreBatch { applied: position(1), changes: all.clone(), tables: Vec::new() };
    let store = open(directory.path());
    store.write(&batch).and_then(|()| store.flush()).expect("written");
    drop(store);
    let blocks = directory.path().join("blocks-0/1");
    flip(&blocks, 9_000_000);
    let (store, visited, with_value) = open_and_visit(directory.path()).expect("opened");
    assert_visited(&visited, &all);
    assert_eq!(with_value, 84, "4 MiB of them");
    assert!(matches!(verify(&store), Err(Error::Damaged { .. })));
    drop(store);
    assert!(matches!(open_and_visit(directory.path()), Err(Error::Damaged { .. })));
    flip(&blocks, 9_000_000);
    open_and_visit(directory.path()).expect("the damage is gone").0.flush().expect("flushed");
    assert_eq!(open_and_visit(directory.path()).expect("opened").2, with_value);
}

#[test]
fn removed_pairs_leave_no_summaries() {
    // The compaction drops so little that the cleaner does not move the other pairs.
    let (directory, _) = written_store();
    let store = open(directory.path());
    let mut next = Some(FullRevision::default());
    while let Some(from) = next {
        next = store.remove(&Removal::of_all(from, Revision(200), 1000), &mut |_| false).expect("compacted");
    }
    let mut summaries = 0;
    let mut count = |_: &[u8], _: &[u8]| {
        summaries += 1;
        Ok(())
    };
    store.engine.scan(b"o", &mut count).expect("read");
    assert_eq!(summaries, 5);
}
