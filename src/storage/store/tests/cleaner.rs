//! Tests which block file space the cleaner frees, and which it must keep.

use std::os::unix::fs::FileExt;

use super::compaction::{compact, put};
use super::*;
use crate::base::ids::LeaseId;
use crate::state::mvcc::Keyspace;

/// Creates a store with small block files that holds `keys` values of `bytes` each.
fn filled_store(keys: usize, bytes: usize) -> (tempfile::TempDir, Arc<DiskStore>, Keyspace) {
    let directory = tempfile::tempdir().expect("a directory");
    let mut store = open(directory.path());
    blocks::limit_file_size(&mut store.blocks, 512 << 10);
    let store = Arc::new(store);
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    put(&mut keyspace, 0..keys, bytes);
    compact(&mut keyspace, &store);
    (directory, store, keyspace)
}

fn block_files(directory: &Path) -> impl Iterator<Item = Vec<u8>> + use<> {
    let files = fs::read_dir(directory.join("blocks-0")).expect("listed").flatten();
    files.map(|file| fs::read(file.path()).expect("read"))
}

fn file_bytes(directory: &Path) -> u64 {
    block_files(directory).map(|bytes| bytes.len() as u64).sum()
}

#[test]
fn files_stay_within_their_limit_under_random_overwrites() {
    for bytes in [500, 10_000, 50_000] {
        let (keys, mut random) = (3_000_000 / bytes, SmallRng::seed_from_u64(1));
        let (directory, store, mut keyspace) = filled_store(keys, bytes);
        for iteration in 0..20 {
            put(&mut keyspace, (0..keys / 10).map(|_| random.random_range(0..keys)), bytes);
            compact(&mut keyspace, &store);
            let percent = file_bytes(directory.path()) * 100 / store.sizes().in_use;
            assert!(percent <= 150, "{percent} % in round {iteration}, with values of {bytes} bytes");
            while iteration % 2 == 0 && store.clean().expect("cleaned") {}
        }
        assert_no_unreferenced_data(&store);
        let before = contents(&*store);
        assert_eq!(before.2.len(), keys);
        drop((store, keyspace));
        assert!(read_all(directory.path()).expect("intact") == before);
    }
}

#[test]
fn a_tiny_store_stays_tiny() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    put(&mut keyspace, 0..1000, 1000);
    for _ in 0..8 {
        put(&mut keyspace, (0..10).cycle().take(1000), 1000);
        compact(&mut keyspace, &store);
        assert!(store.blocks.size_on_disk() < 1_700_000, "{}", store.blocks.size_on_disk());
        assert!(block_files(directory.path()).count() <= 4);
    }
}

#[test]
fn a_defragmentation_erases_dead_values() {
    for repeats in [1, 2000, 10_000] {
        let (directory, store, mut keyspace) = filled_store(200, 10_000);
        keyspace.write().put("key-0".into(), "secret".repeat(repeats).into(), LeaseId(0));
        put(&mut keyspace, [1, 0].into_iter(), 10_000);
        compact(&mut keyspace, &store);
        let has_secret =
            || block_files(directory.path()).any(|bytes| String::from_utf8_lossy(&bytes).contains("secret"));
        assert!(has_secret());
        let before = contents(&*store);
        while store.defragment(1 << 20).expect("defragmented") {}
        assert!(!has_secret() && contents(&*store) == before);
    }
}

/// Simulates a fallback to older rows, which reference a block where an earlier release has punched a hole. The only
/// intact copy is in a file that no row references, and must not be freed.
#[test]
fn nothing_is_freed_after_startup_until_values_are_verified() {
    for has_hole in [true, false] {
        let directory = filled_store(200, 10_000).0;
        let [referenced, unreferenced] = ["blocks-0/1", "blocks-0/2"].map(|name| directory.path().join(name));
        fs::copy(&referenced, &unreferenced).expect("copied");
        if has_hole {
            zero_a_page(&referenced);
        }
        let (store, before) = (open(directory.path()), file_bytes(directory.path()));
        store.check_space(0).expect("there is space");
        assert!(!store.clean().expect("nothing is read"));
        while store.defragment(1 << 20).unwrap_or(false) {}
        assert_eq!((unreferenced.exists(), file_bytes(directory.path()) == before), (has_hole, has_hole));
    }
}

fn zero_a_page(path: &Path) {
    let file = fs::File::options().write(true).open(path).expect("opened");
    file.write_all_at(&[0; 4096], 1 << 20).expect("damaged");
}

#[test]
fn damage_is_not_copied() {
    for bytes in [10_000, 50_000] {
        let (directory, store, mut keyspace) = filled_store(2_000_000 / bytes, bytes);
        put(&mut keyspace, 0..1, bytes);
        compact(&mut keyspace, &store);
        zero_a_page(&directory.path().join("blocks-0/1"));
        let end = std::iter::repeat_with(|| store.defragment(1 << 20)).find(|step| !matches!(step, Ok(true)));
        assert!(matches!(end, Some(Err(Error::Damaged { .. }))), "{end:?}");
        assert!(store.blocks.usage()[&1].end > 1 << 20);
    }
}

#[test]
fn readers_find_values_that_move() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path());
    let (value, written) =
        (|main: i64| change(main, 0, [300, 50_000, 3000][main as usize % 3], false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for iteration in 0..15 {
                let changes = (iteration * 10 + 1..=iteration * 10 + 10).map(value).collect();
                store.write(&StoreBatch { changes, ..StoreBatch::default() }).expect("written");
                written.fetch_add(10, Ordering::Release);
                let mut from = Some(FullRevision::default());
                while let Some(next) = from {
                    from = store
                        .remove(&Removal::of_all(next, Revision(1000), 20), &mut |stored| {
                            stored.at.main.0 % 2 == 1
                        })
                        .expect("done");
                }
                while store.defragment(1 << 20).expect("defragmented") {}
            }
        });
        while !writing.is_finished() {
            let last = written.load(Ordering::Acquire).cast_signed();
            for kept in (1..last).rev().step_by(2).take(10).map(value) {
                assert!(store.read(kept.at).expect("read") == Some(kept));
            }
        }
    });
}

#[cfg(not(portable))]
#[test]
fn startup_reads_moved_summaries_with_few_calls() {
    use super::compaction::io_count;

    let (directory, store, mut keyspace) = filled_store(2000, 8200);
    for step in [2, 3, 5] {
        put(&mut keyspace, (0..2000).step_by(step), 8200);
        compact(&mut keyspace, &store);
    }
    while store.defragment(1 << 20).expect("defragmented") {}
    // Load sled's rows into memory first, so that only reads of summaries are counted.
    store.engine.scan(b"b", &mut |_, _| Ok(())).expect("read");
    let (before, mut summarized) = (io_count("syscr"), 0);
    Blocks::open(
        directory.path(),
        store.engine.files_directory(),
        store.engine.clone(),
        1 << 20,
        &mut |change| {
            summarized += usize::from(change.pair.len() < change.pair_bytes);
        },
    )
    .expect("opened");
    let calls = io_count("syscr") - before;
    assert!(summarized == 2000 && calls < 100, "{calls} calls for {summarized} outlines");
}

#[test]
fn live_values_between_garbage_leave_no_tiny_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Arc::new(open(directory.path()));
    let mut keyspace = Keyspace::recover(store.clone()).expect("recovered").keyspace;
    for iteration in 1..=12 {
        for (key, bytes) in [(iteration, 40_000), (0, 700_000), (0, 1)] {
            put(&mut keyspace, key..key + 1, bytes);
        }
        compact(&mut keyspace, &store);
        while store.clean().expect("cleaned") {}
    }
    assert!(block_files(directory.path()).count() <= 4);
}
