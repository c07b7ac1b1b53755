//! Tests that segments retained for lagging members return exactly the committed entries, even after overwritten
//! entries, snapshots and power failures.

use std::collections::BTreeMap;

use super::*;
use crate::base::ids::Term;

const ALL: Option<Retention> = Some(Retention { from: LogIndex(0), max_bytes: u64::MAX });

/// Creates a WAL with entries 1 to 100, truncating it with `retention` after each entry.
fn kept_log(disk: &MemoryDisk, retention: Option<Retention>) -> Wal {
    let (mut wal, _) = open(disk).expect("opened");
    for index in 1..=100 {
        wal.append(None, &[entry(index, 1, 300)]).expect("appended");
        wal.flush().expect("flushed");
        wal.cut(LogIndex(index), retention).expect("cut");
    }
    wal
}

fn kept_names(disk: &MemoryDisk) -> Vec<String> {
    disk.list().expect("listed").into_iter().filter(|name| name.ends_with(".kept")).collect()
}

/// Asserts that all entries from the oldest readable one through `commit` are read back as they were written.
fn check_reads(wal: &Wal, written: &BTreeMap<u64, WalEntry>, commit: u64) {
    let mut next = wal.oldest_entry().map_or(u64::MAX, |oldest| oldest.0);
    while next <= commit {
        let read = wal.plan_read(LogIndex(next), LogIndex(commit)).expect("a segment has the entry");
        let entries = read.run().expect("the segment is intact");
        assert_eq!(entries[0].index, next);
        assert!(entries.iter().all(|entry| written.get(&entry.index) == Some(entry)), "from entry {next}");
        next += entries.len() as u64;
    }
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    #[test]
    fn kept_entries_equal_the_committed_ones(seed: u64) {
        let (mut random, disk) = (SmallRng::seed_from_u64(seed), MemoryDisk::default());
        let (mut wal, _) = open(&disk).expect("opened");
        let (mut written, mut commit, mut last) = (BTreeMap::new(), 0, 0);
        for term in 1..150 {
            match random.random_range(0..40) {
                0 => {
                    commit = random.random_range(commit + 1..last + 3);
                    last = commit;
                    written.clear();
                    let position = LogPosition { index: LogIndex(commit), term: Term(term) };
                    wal.begin_after(HardState::default(), position).expect("begun");
                }
                1..=3 => {
                    disk.crash(random.random());
                    wal = open(&disk).expect("opened").0;
                }
                4..=12 => {
                    commit = random.random_range(commit..=last);
                    let from = LogIndex(if random.random_ratio(1, 5) { random.random_range(0..=commit) } else { 0 });
                    let max_bytes = random.random_range(0..40) * SMALL.segment_bytes;
                    wal.cut(LogIndex(commit), Some(Retention { from, max_bytes })).expect("cut");
                }
                _ => {
                    let first = if random.random_ratio(1, 4) { random.random_range(commit..=last) } else { last } + 1;
                    let indexes = first..first + random.random_range(0..4);
                    let entries: Vec<_> = indexes.map(|index| entry(index, term, random.random_range(0..700))).collect();
                    wal.append(None, &entries).expect("appended");
                    last = entries.last().map_or(last, |entry| entry.index);
                    written.extend(entries.into_iter().map(|entry| (entry.index, entry)));
                }
            }
            wal.flush().expect("flushed");
            check_reads(&wal, &written, commit);
        }
    }
}

#[test]
fn startup_reads_no_kept_segment() {
    let disk = MemoryDisk::default();
    drop(kept_log(&disk, ALL));
    let names = kept_names(&disk);
    assert!(names.len() > 15, "{names:?}");
    disk.flip(&names[3], 100, 0);
    let (mut wal, content) = open(&disk).expect("the damage goes unnoticed");
    assert!(content.entries.len() < 10);
    assert_eq!(wal.oldest_entry(), Some(LogIndex(1)));

    let reads = (1..=100).map(|index| wal.plan_read(LogIndex(index), LogIndex(100)).expect("it is kept"));
    let failed = reads.into_iter().find(|read| read.run().is_err()).expect("a read finds the damage");
    assert!(wal.drop_unreadable(&failed));
    wal.cut(LogIndex(100), ALL).expect("cut");
    assert_eq!(kept_names(&disk), names[4..]);
}

#[test]
fn segments_before_a_missing_one_are_removed() {
    let disk = MemoryDisk::default();
    drop(kept_log(&disk, ALL));
    let names = kept_names(&disk);
    disk.remove(&names[5]).expect("removed");
    drop(open(&disk).expect("opened"));
    assert_eq!(kept_names(&disk), names[6..]);
}

#[test]
fn kept_segments_stay_within_their_limit() {
    let retention = Retention { from: LogIndex(0), max_bytes: 3 * SMALL.segment_bytes };
    assert_eq!(kept_log(&MemoryDisk::default(), Some(retention)).kept_bytes(), retention.max_bytes);
    assert_eq!(kept_log(&MemoryDisk::default(), None).kept_bytes(), 0);
}

#[test]
fn kept_segments_are_removed_on_a_full_disk() {
    let disk = MemoryDisk::default();
    let mut wal = kept_log(&disk, ALL);
    let before = wal.kept_bytes();
    disk.fail_at(0, Fault::Full);
    wal.reserve(1700).expect("a kept segment makes room");
    assert!(wal.kept_bytes() < before && wal.shortage().is_none());
}
