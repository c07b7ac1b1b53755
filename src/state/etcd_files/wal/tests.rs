//! Tests of WAL contents that etcd writes only after rare failures.

use std::fs::File;
use std::io::BufWriter;

use super::write::Writer;
use super::{CHECKSUM, ENTRY, EtcdWal, METADATA, Metadata, SNAPSHOT, STATE, SnapshotRecord, segment_name};
use crate::wire::etcd_raft::{EtcdEntry, EtcdHardState};

/// Writes a WAL with one record per step (record type, index, term), and reads it back. Returns the first index and the
/// terms of the entries.
fn read(steps: &[(i64, u64, u64)]) -> Result<(u64, Vec<u64>), String> {
    let dir = tempfile::tempdir().expect("a folder");
    let file = File::create(dir.path().join(segment_name(0, 0))).expect("created");
    let mut writer = Writer { out: BufWriter::new(&file), checksum: 0 };
    writer.record(CHECKSUM, &()).expect("written");
    writer.record(METADATA, &Metadata { member: 1, cluster: 2 }).expect("written");
    for &(kind, index, term) in steps {
        let written = match kind {
            ENTRY => writer.record(kind, &EtcdEntry { index, term, ..EtcdEntry::default() }),
            STATE => writer.record(kind, &EtcdHardState { term, vote: 0, commit: index }),
            _ => writer.record(kind, &SnapshotRecord { index, term, conf_state: None }),
        };
        written.expect("written");
    }
    drop(writer);
    let wal = EtcdWal::read(dir.path()).map_err(|error| error.to_string())?;
    Ok((wal.first(), (wal.first()..=wal.last()).map(|index| wal.entry(index).expect("read").term).collect()))
}

fn after_three_entries(steps: &[(i64, u64, u64)]) -> Result<(u64, Vec<u64>), String> {
    read(&[&[(ENTRY, 1, 1), (ENTRY, 2, 1), (ENTRY, 3, 1), (STATE, 1, 1)], steps].concat())
}

#[test]
fn an_entry_replaces_later_ones() {
    assert_eq!(after_three_entries(&[(ENTRY, 2, 2)]), Ok((1, vec![1, 2])));
}

#[test]
fn a_received_snapshot_replaces_only_earlier_records() {
    assert_eq!(after_three_entries(&[(SNAPSHOT, 2, 2), (STATE, 2, 2)]), Ok((3, vec![])));
    assert_eq!(after_three_entries(&[(SNAPSHOT, 2, 2), (ENTRY, 3, 2), (STATE, 2, 2)]), Ok((3, vec![2])));
    assert_eq!(after_three_entries(&[(SNAPSHOT, 9, 2), (ENTRY, 10, 2), (STATE, 9, 2)]), Ok((10, vec![2])));
}

#[test]
fn local_and_uncommitted_snapshots_keep_the_entries() {
    assert_eq!(after_three_entries(&[(STATE, 2, 1), (SNAPSHOT, 2, 1)]), Ok((1, vec![1, 1, 1])));
    assert_eq!(after_three_entries(&[(SNAPSHOT, 9, 2)]), Ok((1, vec![1, 1, 1])));
}

#[test]
fn missing_entries_are_reported_as_corruption() {
    for steps in [[(ENTRY, 5, 1)], [(STATE, 4, 1)]] {
        assert!(after_three_entries(&steps).is_err_and(|error| error.ends_with("entry 4 is missing")));
    }
}
