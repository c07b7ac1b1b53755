//! Tests `DiskStore` by comparing it with `MemoryStore`, reading it concurrently, and opening corrupt stores.

mod cleaner;
mod compaction;
mod damage;
mod random_rows;
mod summaries;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FlockOperation, flock};

use super::*;
use crate::base::ids::Revision;
use crate::base::ids::{LogIndex, Term};
use crate::storage::blocks::tests::{self as blocks, change};
use crate::storage::engine::tests::{close, is_opening};
use crate::storage::{MemoryStore, PairSlice, TableWrite};
use crate::tests::support::copy_directory;

const SMALL: DiskStoreOptions = DiskStoreOptions { cache_bytes: 1 << 20, engine_cache_bytes: 1 << 20 };

/// Opens a store, retrying while it is locked. sled releases its lock some time after its last handle is dropped.
fn try_open(directory: &Path) -> Result<DiskStore, Error> {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    loop {
        match DiskStore::open(directory, &SMALL) {
            Err(Error::Locked { .. }) if std::time::Instant::now() < deadline => std::thread::yield_now(),
            opened => return opened,
        }
    }
}

fn open(directory: &Path) -> DiskStore {
    try_open(directory).expect("opened")
}

fn read_all(directory: &Path) -> Result<Contents, Error> {
    let store = try_open(directory)?;
    let mut changes = Vec::new();
    store.scan(FullRevision::default(), FullRevision::new(i64::MAX, 0), &mut |change| {
        changes.push(change.clone());
        ControlFlow::Continue(())
    })?;
    let tables = vec![store.table(Table::Meta)?, store.table(Table::Lease)?];
    Ok((store.applied(), store.sizes().in_use, changes, tables))
}

fn position(index: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(3) }
}

/// Creates a random store batch with a few changes after revision `main`, and advances `main`. Some values are large.
fn random_batch(random: &mut SmallRng, index: u64, main: &mut i64) -> StoreBatch {
    let mut changes = Vec::new();
    for _ in 0..random.random_range(0..6) {
        *main += 1;
        for sub in 0..random.random_range(1..4) {
            let length = if random.random_ratio(1, 50) { 200_000 } else { random.random_range(0..3000) };
            changes.push(change(*main, sub, length, random.random_ratio(1, 5)));
        }
    }
    let mut tables = Vec::new();
    for _ in 0..random.random_range(0..3) {
        let table = if random.random() { Table::Meta } else { Table::Lease };
        let key = vec![b'k', random.random_range(0..5)].into();
        let value =
            random.random_ratio(3, 4).then(|| vec![random.random::<u8>(); random.random_range(0..40)].into());
        tables.push(TableWrite { table, key, value });
    }
    StoreBatch { applied: position(index), changes, tables }
}

/// Flushes the store, and asserts that no extent in its block files has leaked.
fn assert_no_unreferenced_data(store: &DiskStore) {
    store.flush().expect("flushed");
    blocks::assert_no_unreferenced_data(&store.blocks);
}

type Rows = Vec<(Bytes, Bytes)>;

/// A store's applied entry, bytes in use, changes, and table rows.
type Contents = (LogPosition, u64, Vec<StoredChange>, Vec<Rows>);

fn contents(store: &dyn Store) -> Contents {
    let mut changes = Vec::new();
    let end = FullRevision::new(i64::MAX, 0);
    store
        .scan(FullRevision::default(), end, &mut |change| {
            changes.push(change.clone());
            ControlFlow::Continue(())
        })
        .expect("scanned");
    let tables = [Table::Meta, Table::Lease].map(|table| store.table(table).expect("read")).to_vec();
    (store.applied(), store.sizes().in_use, changes, tables)
}

fn assert_same(left: &dyn Store, right: &dyn Store, context: &str) {
    let (left, right) = (contents(left), contents(right));
    assert_eq!(
        (left.0, left.1, left.2.len(), &left.3),
        (right.0, right.1, right.2.len(), &right.3),
        "{context}"
    );
    assert!(left.2 == right.2, "{context}: changes differ");
}

fn read_ascending(store: &DiskStore, wanted: &[FullRevision]) -> Vec<Option<Bytes>> {
    let mut pairs = Vec::new();
    store
        .visit_ascending(wanted, true, &mut |found| pairs.push(found.map(PairSlice::to_bytes)))
        .expect("read");
    pairs
}

#[test]
fn random_operations_match_the_memory_store() {
    for seed in 0..crate::tests::seeds::cases(6) {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut sled, memory) = (open(directory.path()), MemoryStore::new());
        let mut random = SmallRng::seed_from_u64(seed);
        let mut main = 1;
        for index in 1..=120 {
            let batch = random_batch(&mut random, index, &mut main);
            sled.write(&batch).expect("written");
            memory.write(&batch).expect("written");
            match random.random_range(0..20) {
                0 | 1 => {
                    let (through, divisor) =
                        (Revision(random.random_range(0..=main)), random.random_range(2..5));
                    for store in [&sled as &dyn Store, &memory] {
                        let mut from = Some(FullRevision::default());
                        while let Some(start) = from {
                            from = store
                                .remove(&Removal::of_all(start, through, 20), &mut |change| {
                                    change.at.main.0 % divisor == 0
                                })
                                .expect("retained");
                        }
                    }
                }
                2 => {
                    sled.flush().expect("flushed");
                    drop(sled);
                    sled = open(directory.path());
                }
                3 => while sled.defragment(1 << 20).expect("defragmented") {},
                4 => assert!(sled.defragment(1 << 20).is_ok()),
                5 | 6 => {
                    sled.record_verified(None);
                    while sled.clean().expect("cleaned") {}
                }
                _ => {}
            }
            let at = FullRevision::new(random.random_range(0..=main), random.random_range(0..3));
            assert_eq!(sled.read(at).expect("read"), memory.read(at).expect("read"), "seed {seed}, {index}");
            if index % 20 == 0 {
                assert_same(&sled, &memory, &format!("seed {seed}, round {index}"));
                assert_no_unreferenced_data(&sled);
                for step in [1, 7, 90] {
                    blocks::assert_batch_reads_equal_single_reads(&sled.blocks, main, step);
                }
            }
        }
    }
}

#[test]
fn reads_succeed_while_blocks_are_replaced() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    for index in 1..=400 {
        let main = i64::try_from(index).expect("small");
        let changes = vec![change(main, 0, 900, false)];
        store.write(&StoreBatch { applied: position(index), changes, tables: Vec::new() }).expect("written");
    }
    let done = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let readers: Vec<_> = (0..2)
        .map(|seed| {
            let (store, done) = (store.clone(), done.clone());
            std::thread::spawn(move || {
                let mut random = SmallRng::seed_from_u64(seed);
                while !done.load(Ordering::Acquire) {
                    let main = random.random_range(1..=40) * 10;
                    let found = store.read(FullRevision::new(main, 0)).expect("read");
                    assert_eq!(found, Some(change(main, 0, 900, false)));
                    let wanted: Vec<_> = (1..=40).map(|step| FullRevision::new(step * 10, 0)).collect();
                    let found = read_ascending(&store, &wanted);
                    let pairs = wanted.iter().map(|at| Some(change(at.main.0, 0, 900, false).pair));
                    assert!(found.into_iter().eq(pairs));
                }
            })
        })
        .collect();
    for divisor in [2, 5, 10] {
        let mut from = Some(FullRevision::default());
        while let Some(start) = from {
            let keep = &mut |change: &StoredChange| change.at.main.0 % divisor == 0;
            from = store.remove(&Removal::of_all(start, Revision(400), 20), keep).expect("retained");
        }
        while store.defragment(1 << 20).expect("defragmented") {}
    }
    done.store(true, Ordering::Release);
    for reader in readers {
        reader.join().expect("no reader missed anything");
    }
    assert_eq!(contents(&*store).2.len(), 40);
}

#[cfg(not(portable))]
#[test]
fn a_defragmentation_that_fills_the_disk_at_its_end_leaves_no_copy() {
    let directory = tempfile::tempdir().expect("a folder");
    let store = open(directory.path());
    store.write(&random_batch(&mut SmallRng::seed_from_u64(1), 1, &mut 0)).expect("written");
    let databases = || {
        let names = fs::read_dir(directory.path()).expect("listed").flatten().map(|entry| entry.file_name());
        names.filter(|name| name.to_string_lossy().starts_with("db-")).collect::<Vec<_>>()
    };
    let (before, temp_manifest) = (databases(), directory.path().join("CURRENT.new"));
    std::os::unix::fs::symlink("/dev/full", &temp_manifest).expect("linked");
    let result = std::iter::repeat_with(|| store.defragment(1 << 20)).find(|more| !matches!(more, Ok(true)));
    assert!(matches!(result, Some(Err(Error::Full { .. }))), "{result:?}");
    assert_eq!(databases(), before);
    fs::remove_file(temp_manifest).expect("removed");
    while store.defragment(1 << 20).expect("defragmented") {}
    assert_eq!(store.applied(), position(1));
}

/// When a block moves from its row to a file, the block index briefly still points to the row.
#[test]
fn reads_find_blocks_that_move_to_a_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let written = AtomicU64::new(0);
    let read_until_done = || {
        loop {
            let last = match written.load(Ordering::Acquire) {
                0 => continue,
                u64::MAX => return,
                last => i64::try_from(last).expect("small"),
            };
            let at = FullRevision::new(last, 0);
            assert_eq!(store.read(at).expect("read"), Some(change(last, 0, 3000, false)));
            let mut found = Vec::new();
            let mut visit = |change: &StoredChange| {
                found.push(change.at.main.0);
                ControlFlow::Continue(())
            };
            let from = (last - 20).max(1);
            store.scan(FullRevision::new(from, 0), at.successor(), &mut visit).expect("scanned");
            assert!(found.into_iter().eq(from..=last));
        }
    };
    std::thread::scope(|scope| {
        let reading = [scope.spawn(read_until_done), scope.spawn(read_until_done)];
        for index in 1..=1000 {
            let main = i64::try_from(index).expect("small");
            let changes = vec![change(main, 0, 3000, false)];
            store
                .write(&StoreBatch { applied: position(index), changes, tables: Vec::new() })
                .expect("written");
            written.store(index, Ordering::Release);
        }
        written.store(u64::MAX, Ordering::Release);
        reading.into_iter().for_each(|reading| reading.join().expect("nothing was missed"));
    });
}

/// While a scan is between two blocks, a compaction may merge them. The scan must still find all changes.
#[test]
fn a_scan_finds_all_changes_of_repacked_blocks() {
    const CHANGES: i64 = 60;
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let written = AtomicU64::new(0);
    let scan_until_done = || {
        loop {
            let batches = match written.load(Ordering::Acquire) {
                0 => continue,
                u64::MAX => return,
                batches => i64::try_from(batches).expect("small"),
            };
            let [from, to] = [batches - 1, batches].map(|batch| FullRevision::new(batch * CHANGES, 0));
            let mut survivors = Vec::new();
            let mut visit = |change: &StoredChange| {
                survivors.extend(Some(change.at.main.0).filter(|main| main % 10 == 0));
                ControlFlow::Continue(())
            };
            store.scan(from, to, &mut visit).expect("scanned");
            assert!(survivors.into_iter().eq((from.main.0..to.main.0).step_by(10)), "round {batches}");
        }
    };
    std::thread::scope(|scope| {
        let scanning = scope.spawn(scan_until_done);
        for index in 1..=200 {
            let end = i64::try_from(index).expect("small") * CHANGES;
            let changes = (end - CHANGES..end).map(|main| change(main, 0, 900, false)).collect();
            store
                .write(&StoreBatch { applied: position(index), changes, tables: Vec::new() })
                .expect("written");
            written.store(index, Ordering::Release);
            let keep = &mut |change: &StoredChange| change.at.main.0 % 10 == 0;
            let mut from = Some(FullRevision::new(end - CHANGES, 0));
            while let Some(next) = from {
                from = store.remove(&Removal::of_all(next, Revision(end), 1000), keep).expect("retained");
            }
        }
        written.store(u64::MAX, Ordering::Release);
        scanning.join().expect("no scan missed anything");
    });
}

/// A single old block or large key-value pair must not keep a whole file from being freed.
#[test]
fn a_compaction_empties_sparse_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut store = open(directory.path());
    blocks::limit_file_size(&mut store.blocks, 1 << 20);
    let is_old = |main: i64| main % 1000 == 3 || (500..540).contains(&(main % 1000));
    for index in 1..=40 {
        let begin = i64::try_from(index).expect("small") * 100;
        let length = |main: i64| if main % 1000 == 3 { 50_000 } else { 1000 };
        let changes: Vec<_> = (begin..begin + 100).map(|main| change(main, 0, length(main), false)).collect();
        store.write(&StoreBatch { applied: position(index), changes, tables: Vec::new() }).expect("written");
    }
    let files = || fs::read_dir(directory.path().join("blocks-0")).expect("listed").count();
    assert!(files() >= 4);
    let mut from = Some(FullRevision::default());
    while let Some(next) = from {
        from = store
            .remove(&Removal::of_all(next, Revision(4100), 200), &mut |change| is_old(change.at.main.0))
            .expect("done");
    }
    assert!(files() <= 2, "{}", files());
    assert_no_unreferenced_data(&store);
    let before = contents(&store);
    assert_eq!(before.2.len(), 164);
    drop(store);
    assert!(contents(&open(directory.path())) == before);
}

#[test]
fn sled_writes_no_unsynced_blobs() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    for index in 1..=60 {
        let main = i64::try_from(index).expect("small") * 10;
        let mut changes: Vec<_> = (0..4).map(|sub| change(main, sub, 32 << 10, false)).collect();
        changes.push(change(main + 1, 0, 1 << 20, false));
        store.write(&StoreBatch { applied: position(index), changes, tables: Vec::new() }).expect("written");
        store.flush().expect("flushed");
    }
    let blobs = directory.path().join("db-1").join("blobs");
    let found = fs::read_dir(blobs).expect("sled makes the folder").count();
    assert_eq!(found, 0);
}

/// Each batch must reach the disk before the next is written, or sled could reuse the space of replaced rows before
/// their replacements are durable. The test copies the files to see what has been written. Without a flush, such small
/// batches would stay in memory.
#[test]
fn a_batch_is_written_before_the_next_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let (path, copy) = (directory.path().join("store"), directory.path().join("copy"));
    let store = open(&path);
    for index in 1..=20 {
        let main = i64::try_from(index).expect("small");
        let changes = vec![change(main, 0, 100, false)];
        store.write(&StoreBatch { applied: position(index), changes, tables: Vec::new() }).expect("written");
        copy_directory(&path, &copy);
        let (applied, _, changes, _) = read_all(&copy).expect("a copy is a store");
        assert!(
            applied.index.0 + 1 >= index,
            "batch {index} was begun, but the files end with {}",
            applied.index
        );
        assert_eq!(changes.len() as u64, applied.index.0);
        fs::remove_dir_all(&copy).expect("removed");
    }
}

#[test]
fn the_file_of_sled_stays_in_its_allocated_space() {
    for seed in 0..crate::tests::seeds::cases(3) {
        let directory = tempfile::tempdir().expect("a directory");
        let store = DiskStore::open(directory.path(), &DiskStoreOptions::default()).expect("opened");
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut main, mut compacted) = (1, 1);
        for index in 1..=150 {
            let count = [3, 40, 300, 2000][random.random_range(0..4)];
            let length = [100, 1000, 8000][random.random_range(0..3)];
            let mut changes = Vec::new();
            while changes.len() < count && changes.iter().map(change_size).sum::<u64>() < 4 << 20 {
                main += 1;
                let length = if random.random_ratio(1, 60) { 64 << 10 } else { length };
                changes.push(change(main, 0, length, false));
            }
            store
                .write(&StoreBatch { applied: position(index), changes, tables: Vec::new() })
                .expect("written");
            store.flush().expect("flushed");
            if random.random_ratio(1, 12) {
                compacted = random.random_range(compacted..=main);
                let kept = random.random_range(2..40);
                let mut from = Some(FullRevision::default());
                while let Some(next) = from {
                    from = store
                        .remove(&Removal::of_all(next, Revision(compacted), 1000), &mut |change| {
                            change.at.main.0 % kept == 0
                        })
                        .expect("compacted");
                }
            }
        }
        // Make the engine compare the file's length with its preallocated space one last time.
        store.check_space(0).expect("there is enough space");
        assert_eq!(store.engine.excess_bytes.load(Ordering::Relaxed), 0, "seed {seed}");
    }
}

/// Cached blocks must be readable while the database is being reopened, so the block index must not be locked during
/// that time.
#[test]
fn cached_blocks_are_read_while_the_database_is_reopened() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = DiskStore::open(directory.path(), &DiskStoreOptions::default()).expect("opened");
    let applied = LogPosition { index: LogIndex(1), term: Term(1) };
    let at = FullRevision::new(2, 0);
    let changes = vec![StoredChange { at, tombstone: false, pair: vec![7; 100].into() }];
    store.write(&StoreBatch { applied, changes, tables: Vec::new() }).expect("written");
    store.flush().expect("flushed");
    let is_read = || store.read(at).expect("read").is_some();
    assert!(is_read());
    close(&store.engine);
    // Hold the file lock, so that the store keeps retrying to reopen the database.
    let file = fs::File::open(directory.path().join("db-1/db")).expect("the file exists");
    flock(&file, FlockOperation::LockExclusive).expect("sled has unlocked it");
    std::thread::scope(|scope| {
        let reopening = scope.spawn(|| store.flush());
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while !is_opening(&store.engine) {
            assert!(std::time::Instant::now() < deadline, "the database is not being reopened");
            std::thread::yield_now();
        }
        assert!(is_read());
        assert!(is_opening(&store.engine), "the read waited for the database");
        flock(&file, FlockOperation::Unlock).expect("unlocked");
        assert_eq!(reopening.join().expect("no panic").expect("reopened"), applied);
    });
    while blocks::are_any_cached(&store.blocks) {
        store.evict_unread();
    }
    assert!(is_read());
}
