//! Tests of the daily scrub on table rows and a WAL that are in use.

use std::sync::Arc;

use super::*;
use crate::base::ids::{ClusterId, LogIndex, LogPosition, MemberId, Term};
use crate::storage::disk::{Disk, RealDisk};
use crate::storage::wal::{Owner, Wal, WalEntry, WalOptions};
use crate::storage::{DiskStore, DiskStoreOptions, MemoryStore, StoreBatch};

fn open(dir: &Path) -> Wal {
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    let options = WalOptions { segment_bytes: 64 << 10 };
    Wal::open(Arc::new(RealDisk::existing(dir)), owner, options).expect("opened").0
}

/// Appends and fsyncs a 10 kB entry. Six of these fill a segment.
fn append(wal: &mut Wal, index: u64) {
    let entry = WalEntry { index, term: 1, kind: 0, data: vec![7; 10_000].into() };
    wal.append(None, &[entry]).and_then(|()| wal.flush()).expect("written");
}

#[test]
fn only_persistent_wal_corruption_is_an_error() {
    for (segment, is_dropped) in [(1, false), (2, false), (1, true)] {
        let dir = tempfile::tempdir().expect("a folder");
        let (mut wal, store) = (open(dir.path()), MemoryStore::new());
        (1..=9).for_each(|index| append(&mut wal, index));
        let name = format!("{segment:016x}.wal");
        RealDisk::existing(dir.path()).write(&name, 5000, &[6]).expect("damaged");
        let mut scrub =
            Scrub { rows_due: Instant::now(), wal_dir: Some(dir.path().to_owned()), ..Scrub::new() };
        (0..segment).try_for_each(|_| scrub.step(&store, &|| ())).expect("the damage is new");
        assert!(scrub.wal_damage.as_ref().is_some_and(|location| location.contains(&name)));
        if is_dropped {
            wal.cut(LogIndex(9), None).expect("cut");
        }
        assert_eq!(scrub.step(&store, &|| ()).is_ok(), is_dropped);
    }
}

#[test]
fn concurrent_writes_and_reused_segments_are_not_corruption() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut wal = open(dir.path());
    let writer = std::thread::spawn(move || {
        for index in 1..300 {
            append(&mut wal, index);
            wal.cut(LogIndex(index - 1), None).expect("cut");
        }
    });
    while !writer.is_finished() {
        scrub_segment(dir.path(), 0).expect("nothing is damaged");
    }
    writer.join().expect("the writer succeeds");
}

#[test]
fn batches_continue_while_the_rows_are_verified() {
    for is_damaged in [false, true] {
        let dir = tempfile::tempdir().expect("a folder");
        let store = DiskStore::open(dir.path(), &DiskStoreOptions::default()).expect("opened");
        let write_next = || {
            let applied = LogPosition { index: LogIndex(store.applied().index.0 + 1), term: Term(1) };
            store.write(&StoreBatch { applied, ..StoreBatch::default() }).expect("written");
        };
        write_next();
        let check = store.copy_rows(&|| ()).expect("copied");
        write_next();
        assert!(check().expect("a later batch is no damage"));

        let database = dir.path().join("db-1");
        if is_damaged {
            RealDisk::existing(&database).write("db", 0, &[6; 64]).expect("damaged");
        }
        let mut scrub = Scrub { rows_due: Instant::now(), ..Scrub::new() };
        scrub.step(&store, &|| ()).expect("copied");
        assert!(scrub.row_check.is_some() && database.exists(), "the first step only copies");
        while scrub.row_check.is_some() {
            write_next();
            scrub.step(&store, &|| ()).expect("the cache has the rows");
        }
        assert_eq!(database.exists(), !is_damaged, "only damaged rows are rewritten");
    }
}
