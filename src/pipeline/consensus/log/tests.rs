//! Compares `RaftLog` with raft's simple `MemStorage`. The tests cover appends that replace conflicting entries,
//! truncation, and all of raft's reads. In raft-rs #428, a storage kept conflicting entries and appended after them.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use raft::Storage;
use raft::storage::MemStorage;

use super::*;
use crate::base::ids::{ClusterId, MemberId};
use crate::storage::disk::{Disk, MemoryDisk};
use crate::storage::wal::{Owner, WalOptions};
use crate::telemetry::metrics::Metrics;

#[derive(Clone, Debug)]
enum Step {
    /// Appends `count` entries that overwrite the last `back` entries. The term grows by `newer`.
    Append {
        back: u64,
        count: u64,
        newer: u64,
    },
    Cut(u8),
    Read {
        low: u8,
        high: u8,
        bytes: u64,
    },
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0u64..4, 1u64..5, 0u64..3).prop_map(|(back, count, newer)| Step::Append { back, count, newer }),
        1 => any::<u8>().prop_map(Step::Cut),
        3 => (any::<u8>(), any::<u8>(), 0u64..300).prop_map(|(low, high, bytes)| Step::Read { low, high, bytes }),
        1 => Just(Step::Restart),
    ]
}

fn open(disk: &MemoryDisk, applied: LogPosition) -> RaftLog {
    let metrics = Metrics::new(false);
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    let (mut wal, mut content) = Wal::open(disk, owner, WalOptions { segment_bytes: 512 }).expect("opened");
    if content.hard_state.term == 0 {
        RaftLog::bootstrap(&mut wal).expect("begun");
        content.hard_state.term = BEGINNING.term.0;
    }
    RaftLog::new(wal, content, applied, &Membership::default(), metrics.log_timers()).expect("valid log")
}

fn index_at(part: u8, first: u64, last: u64) -> u64 {
    first + (last - first) * u64::from(part) / 255
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(100))]

    #[test]
    fn the_log_matches_rafts_memory_storage(steps in proptest::collection::vec(step(), 1..60)) {
        let disk = MemoryDisk::default();
        let (mut log, model) = (open(&disk, BEGINNING), MemStorage::new());
        model.wl().apply_snapshot(snapshot_of(BEGINNING, &Membership::default())).expect("taken");
        let mut term = 1;
        let mut terms = BTreeMap::from([(BEGINNING.index.0, BEGINNING.term.0)]);
        // A restart reloads entries that were truncated from memory but are still on disk. They stay until the next
        // truncation.
        let mut has_reloaded_entries = false;
        for step in steps {
            let (first, last) = (model.first_index().expect("known"), model.last_index().expect("known"));
            match step {
                Step::Append { back, count, newer } => {
                    term += newer;
                    // Committed entries are never replaced. In this test, only the first entry in memory is committed.
                    let from = (last + 1).saturating_sub(back).max(if first <= last { first + 1 } else { first });
                    let entry = |index| Entry { index, term, data: vec![7; 30].into(), ..Entry::default() };
                    let entries: Vec<_> = (from..from + count).map(entry).collect();
                    terms.retain(|index, _| *index < from);
                    terms.extend(entries.iter().map(|entry| (entry.index, entry.term)));
                    model.wl().append(&entries).expect("taken");
                    let hard_state = HardState { term, vote: 1, commit: 0, ..HardState::default() };
                    log.append(Some(&hard_state), &entries).expect("written");
                    log.flush().expect("flushed");
                }
                Step::Cut(part) if first < last => {
                    let through = index_at(part, first, last - 1);
                    model.wl().compact(through + 1).expect("taken");
                    log.cut(LogIndex(through)).expect("cut");
                    has_reloaded_entries = false;
                }
                Step::Read { low, high, bytes } if first <= last => {
                    let low = index_at(low, first, last);
                    let high = index_at(high, low, last + 1).max(low);
                    let context = || GetEntriesContext::empty(false);
                    let expected = model.entries(low, high, bytes, context());
                    prop_assert_eq!(log.entries(low, high, bytes, context()), expected);
                }
                Step::Restart => {
                    let applied = log.base;
                    drop(log);
                    log = open(&disk, applied);
                    has_reloaded_entries = true;
                }
                Step::Cut(_) | Step::Read { .. } => {}
            }
            prop_assert_eq!(log.last_index(), model.last_index());
            let actual_first = log.first_index().expect("known");
            if !has_reloaded_entries {
                prop_assert_eq!(Ok(actual_first), model.first_index());
            }
            for (index, term) in terms.range(actual_first - 1..) {
                prop_assert_eq!(log.term(*index), Ok(*term));
            }
            let (first, last) = (model.first_index().expect("known"), model.last_index().expect("known"));
            for index in first..=last + 1 {
                prop_assert_eq!(log.term(index), model.term(index));
            }
        }
    }
}

#[test]
fn a_log_that_contradicts_the_store_is_refused() {
    let applied = |index, term| LogPosition { index: LogIndex(index), term: Term(term) };
    let entry = |(index, term)| WalEntry { index, term, kind: 0, data: Vec::new().into() };
    let entries = [(4, 2), (5, 2), (6, 3), (7, 3)].map(entry).to_vec();
    let hard_state = wal::HardState { term: 3, vote: 1, commit: 7 };
    let content = WalContent { hard_state, entries, ..WalContent::default() };
    for (index, expected_term) in [(4, 2), (5, 2), (6, 3), (7, 3)] {
        for term in 1..=4 {
            let result = check_wal_matches_store(&content, applied(index, term));
            assert_eq!(result.is_ok(), term == expected_term, "entry {index} of term {term}: {result:?}");
        }
    }
    // The applied entry has been truncated from the WAL, so its term cannot be compared.
    assert!(check_wal_matches_store(&content, applied(3, 1)).is_ok());
}

/// Regression test for a bug that other users of raft also had: a snapshot was installed before the WAL had durably
/// recorded it, so a crash left the WAL and the store inconsistent.
#[test]
fn the_snapshot_marker_is_durable_immediately() {
    let position = LogPosition { index: LogIndex(50), term: Term(3) };
    for seed in 0..20 {
        let disk = MemoryDisk::default();
        open(&disk, BEGINNING).begin_after(position, &Membership::default()).expect("written");
        disk.crash(seed);
        let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
        let opened = Wal::open(Arc::new(disk), owner, WalOptions { segment_bytes: 512 });
        assert_eq!(opened.expect("opened").1.begins_after, Some(position), "seed {seed}");
    }
}

/// Regression test: the WAL segment that records the receipt of a snapshot was removed before the store had switched to
/// that snapshot.
#[test]
fn the_snapshot_marker_stays_until_the_store_has_the_snapshot() {
    let (disk, options) = (MemoryDisk::default(), WalOptions { segment_bytes: 512 });
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    let open = || Wal::open(Arc::new(disk.clone()), owner, options).expect("opened");
    let ((wal, content), members) = (open(), Membership::default());
    let timers = Metrics::new(false).log_timers();
    let mut log = RaftLog::new(wal, content, LogPosition::default(), &members, timers).expect("valid log");
    let position = LogPosition { index: LogIndex(50), term: Term(1) };
    log.begin_after(position, &members).expect("begun");
    let entry = Entry { index: 51, term: 1, data: vec![1; 600].into(), ..Entry::default() };
    log.append(None, &[entry]).expect("appended");
    log.cut_keeping(LogIndex(10), None).expect("cut");
    assert_eq!(open().1.begins_after, Some(position));
}

#[test]
fn truncation_releases_the_capacity_of_a_backlog() {
    let mut log = open(&MemoryDisk::default(), BEGINNING);
    let first = BEGINNING.index.0 + 1;
    let entries: Vec<_> =
        (first..first + 50_000).map(|index| Entry { index, term: 1, ..Entry::default() }).collect();
    log.append(None, &entries).expect("appended");
    log.cut_keeping(LogIndex(first + 49_990), None).expect("cut");
    assert!(log.entries.capacity() < 100);
}
