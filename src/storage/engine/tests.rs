//! Tests the engine's decoders and the replacement of databases. Also provides helpers for the store's tests.

use std::sync::Arc;

use proptest::prelude::*;

use super::manifest::{format_manifest, parse_manifest};
use super::*;
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::storage::checksum;
use crate::storage::salvage::list_names;

/// Leaves the database closed, as if reopening it had failed for lack of space.
pub fn close(engine: &Engine) {
    let full = || Err(Error::Full { path: String::new() });
    assert!(engine.live.load().reopen(full, || ()).is_err());
}

pub fn is_opening(engine: &Engine) -> bool {
    engine.live.load().is_opening()
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    #[test]
    fn any_bytes_are_an_applied_entry_or_damaged(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
        let sealed = checksum::seal(&bytes);
        if let Ok(applied) = AppliedRow::decode(&sealed) {
            prop_assert_eq!(applied.encode(), sealed);
        }
        drop(AppliedRow::decode(&bytes));
    }

    #[test]
    fn a_changed_applied_entry_is_damaged(at in any::<prop::sample::Index>(), change in 1u8..) {
        let position = LogPosition { index: LogIndex(7), term: Term(3) };
        let mut row = AppliedRow { position, in_use: 9 }.encode();
        let offset = at.index(row.len());
        row[offset] ^= change;
        prop_assert!(AppliedRow::decode(&row).is_err());
    }

    #[test]
    fn the_manifest_is_read_as_written_or_refused(
        number in any::<u64>(),
        at in any::<prop::sample::Index>(),
        change in 1u8..,
        bytes in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let text = format_manifest(number);
        prop_assert_eq!(parse_manifest(text.as_bytes()), (number < u64::MAX).then_some(number));
        let mut changed = text.clone().into_bytes();
        let offset = at.index(changed.len());
        changed[offset] ^= change;
        prop_assert_eq!(parse_manifest(&changed), None);
        prop_assert_eq!(parse_manifest(&bytes), None);
        let longer = [text.as_bytes(), &bytes].concat();
        prop_assert_eq!(parse_manifest(&longer).is_some(), bytes.is_empty() && number < u64::MAX);
    }
}

/// When a database is closed, sled fsyncs its file and frees hundreds of MiB. A reader must not wait for that.
#[test]
fn a_replaced_database_is_not_closed_by_a_reader() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::open(directory.path(), 1 << 20).expect("opened");
    let held = engine.live.load_full();
    while Arc::ptr_eq(&held, &engine.live.load()) {
        assert!(engine.defragment(1 << 20).expect("defragmented"));
    }
    assert!(engine.defragment(1 << 20).expect("defragmented"), "a reader still uses it");
    let old = Arc::downgrade(&held);
    drop(held);
    assert_eq!(old.strong_count(), 1, "the reader must not close it");
    while engine.defragment(1 << 20).expect("defragmented") {}
    assert_eq!(old.strong_count(), 0);
}

fn reopen(directory: &Path) -> Result<Engine, Error> {
    loop {
        match Engine::open(directory, 1 << 20) {
            Err(Error::Locked { .. }) => std::thread::yield_now(),
            opened => return opened,
        }
    }
}

fn write_rows(engine: &Engine) {
    let mut rows = RowBatch::default();
    for (key, value) in [(b"t1", b"old"), (b"t1", b"one"), (b"t2", b"two"), (b"t3", b"old")] {
        rows.put(key.to_vec(), checksum::seal(value));
    }
    rows.remove(b"t3".to_vec(), 0);
    engine.apply(&rows, BallastShare::StoreBatch, || ()).and_then(|()| engine.flush()).expect("written");
}

/// Existing stores contain the checksum in this encoding, so it must never change.
#[test]
fn the_row_checksum_format_is_stable() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = reopen(directory.path()).expect("opened");
    write_rows(&engine);
    assert_eq!(
        engine.get(b"as").expect("read").expect("the row exists")[..],
        [215, 190, 130, 49, 221, 217, 234, 88, 48, 51, 17, 48]
    );
}

#[test]
fn a_stale_missing_or_resurrected_row_is_corruption() {
    for (key, value) in [(b"t1", Some(b"old")), (b"t2", None), (b"t3", Some(b"old")), (b"as", None)] {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = reopen(directory.path()).expect("opened");
        write_rows(&engine);
        while engine.defragment(1 << 20).expect("defragmented") {}
        let change = |db: &sled::Db| db.update_and_fetch(key, |_| value.map(|value| checksum::seal(value)));
        engine.live.load().write(directory.path(), change).expect("changed");
        drop(engine);
        let candidate = open_candidate(directory.path());
        assert!(matches!(candidate.scan(b"b", &mut |_, _| Ok(())), Err(Error::Damaged { .. })), "{key:?}");
        assert!(matches!(candidate.promote_copy(), Err(Error::Damaged { .. })), "{key:?}");
        drop(candidate);
        for _ in 0..2 {
            assert!(matches!(reopen(directory.path()), Err(Error::Damaged { .. })), "{key:?}");
        }
    }
}

/// The single write in this test simulates the first half of a failed batch.
#[test]
fn an_abandoned_database_is_never_flushed() {
    let [directory, copy] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let engine = reopen(directory.path()).expect("opened");
    write_rows(&engine);
    let live = engine.live.load_full();
    live.write(directory.path(), |db| db.remove(b"t1")).expect("removed");
    live.abandon();
    assert!(engine.flush().is_err());
    drop((engine, live));
    // The abandoned database stays locked, so open a copy of it.
    let copied = std::process::Command::new("cp")
        .arg("-R")
        .arg(directory.path())
        .arg(copy.path().join("store"))
        .status();
    assert!(copied.expect("cp runs").success());
    let again = reopen(&copy.path().join("store")).expect("the sum is right");
    assert!(again.get(b"t1").expect("read").is_some());
}

fn open_candidate(directory: &Path) -> Engine {
    database::retry_while_locked(|| Engine::open_unchanged(directory, 1 << 20)).expect("opened")
}

fn databases(directory: &Path) -> Vec<u64> {
    list_names(directory).iter().filter_map(|name| manifest::number_of(name.as_ref())).collect()
}

#[test]
fn only_an_accepted_startup_replaces_the_database() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let directory = temp_dir.path();
    write_rows(&reopen(directory).expect("opened"));
    fs::create_dir(directory.join("db-2")).expect("created");
    drop(open_candidate(directory));
    assert_eq!(databases(directory), [1, 2]);
    for _ in 0..2 {
        std::mem::forget(open_candidate(directory).writing.lock().startup_copy.take());
        assert_eq!(databases(directory), [1, 2, 3], "killed starts leave one copy");
    }
    let engine = open_candidate(directory);
    let recovered = engine.live.load_full();
    engine.promote_copy().expect("accepted");
    assert!(Arc::ptr_eq(&recovered, &engine.live.load()), "sled has recovered twice");
    write_rows(&engine);
    drop((engine, recovered));
    assert_eq!(databases(directory), [3]);
    assert!(reopen(directory).expect("the sum is right").get(b"t2").expect("read").is_some());
}

/// Which corruption makes sled panic depends on its page layout, so this test panics in the visitor instead, which runs
/// inside the same sled call.
#[test]
fn a_panic_in_a_candidate_reports_the_original_path() {
    let directory = tempfile::tempdir().expect("a directory");
    write_rows(&reopen(directory.path()).expect("opened"));
    let scanned = open_candidate(directory.path()).scan(b"t", &mut |_, _| panic!("a page is missing"));
    let message = scanned.expect_err("the panic is caught").to_string();
    assert!(message.contains("db-1 is damaged"), "{message}");
}

#[test]
fn salvage_reads_pages_stored_as_blobs() {
    let [store, scratch] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let (engine, mut rows) = (reopen(store.path()).expect("opened"), RowBatch::default());
    rows.put(b"t1".to_vec(), checksum::seal(&vec![7; 1_200_000]));
    engine.apply(&rows, BallastShare::StoreBatch, || ()).and_then(|()| engine.flush()).expect("written");
    drop(engine);
    open_candidate(store.path()).promote_copy().expect("accepted");
    assert!(!list_names(&store.path().join("db-2/blobs")).is_empty());
    let found = salvage::SalvagedRows::read(store.path(), 0, scratch.path()).expect("read");
    assert_eq!((found.proof, found.damage), (salvage::RowProof::Checksummed, Vec::new()));
    assert!(found.rows.contains_key(&b"t1"[..]));
}
