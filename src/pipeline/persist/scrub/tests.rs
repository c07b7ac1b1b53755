//! The daily verification of a log that is in use.

use std::sync::Arc;

use super::*;
use crate::base::ids::{ClusterId, LogIndex, MemberId};
use crate::storage::MemoryStore;
use crate::storage::disk::{Disk, RealDisk};
use crate::storage::wal::{Owner, Wal, WalEntry, WalOptions};

fn open(folder: &Path) -> Wal {
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    let options = WalOptions { segment_bytes: 64 << 10 };
    Wal::open(Arc::new(RealDisk::existing(folder)), owner, options).expect("opened").0
}

/// Six such entries fill a segment.
fn append(wal: &mut Wal, index: u64) {
    let entry = WalEntry { index, term: 1, kind: 0, data: vec![7; 10_000].into() };
    wal.append(None, &[entry]).and_then(|()| wal.flush()).expect("written");
}

#[test]
fn only_lasting_damage_is_an_error() {
    for (segment, is_dropped) in [(1, false), (2, false), (1, true)] {
        let folder = tempfile::tempdir().expect("a folder");
        let (mut wal, store) = (open(folder.path()), MemoryStore::new());
        (1..=9).for_each(|index| append(&mut wal, index));
        let name = format!("{segment:016x}.wal");
        RealDisk::existing(folder.path()).write(&name, 5000, &[6]).expect("damaged");
        let mut scrub =
            Scrub { rows_due: Instant::now(), log: Some(folder.path().to_owned()), ..Scrub::new() };
        (0..segment).try_for_each(|_| scrub.step(&store, &|| ())).expect("the damage is new");
        assert!(scrub.log_damage.as_ref().is_some_and(|place| place.contains(&name)));
        if is_dropped {
            wal.cut(LogIndex(9)).expect("cut");
        }
        assert_eq!(scrub.step(&store, &|| ()).is_ok(), is_dropped);
    }
}

#[test]
fn writes_and_reused_segments_are_no_damage() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut wal = open(folder.path());
    let writer = std::thread::spawn(move || {
        for index in 1..300 {
            append(&mut wal, index);
            wal.cut(LogIndex(index - 1)).expect("cut");
        }
    });
    while !writer.is_finished() {
        scrub_segment(folder.path(), 0).expect("nothing is damaged");
    }
    writer.join().expect("the writer succeeds");
}
