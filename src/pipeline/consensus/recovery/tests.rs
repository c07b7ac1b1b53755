//! Tests which snapshot a WAL needs, how the log continues after it, and forced new clusters.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::base::ids::ClusterId;
use crate::storage::disk::MemoryDisk;
use crate::storage::wal::{Owner, WalOptions};
use crate::wire::etcdserverpb::Member;

fn open(disk: &MemoryDisk) -> (Wal, WalContent) {
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    Wal::open(Arc::new(disk.clone()), owner, WalOptions { segment_bytes: 4096 }).expect("opened")
}

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(term) }
}

/// A log with entries 10 to 14 of term 3. The commit index is 12. The member has voted in term 5.
fn log(begin: Option<LogPosition>) -> (MemoryDisk, Wal, WalContent) {
    let disk = MemoryDisk::default();
    let (mut wal, _) = open(&disk);
    let hard_state = HardState { term: 5, vote: 7, commit: 12 };
    if let Some(begin) = begin {
        wal.begin_after(hard_state, begin).expect("written");
    }
    let entry = |index| WalEntry { index, term: 3, kind: 0, data: Bytes::from_static(b"data") };
    wal.append(Some(hard_state), &(10..15).map(entry).collect::<Vec<_>>()).expect("written");
    wal.close().expect("closed");
    let (wal, content) = open(&disk);
    (disk, wal, content)
}

#[test]
fn a_log_needs_the_snapshot_before_its_first_entry() {
    let needed =
        |content: &WalContent| needed_snapshot(content).map(|needed| (needed.at_least.0, needed.confirmed));
    assert_eq!(needed(&log(None).2), Some((9, false)));
    let mut content = WalContent::default();
    assert_eq!(needed(&content), None, "the log is new");
    content.hard_state = HardState { term: 4, vote: 2, commit: 1 };
    assert_eq!(needed(&content), None, "it has a vote but no entry");
    content.begins_after = Some(at(20, 3));
    assert_eq!(needed(&content), Some((20, false)));
    // The segments with entries were truncated, and the last segment has only a header.
    (content.begins_after, content.hard_state.commit) = (None, 30);
    assert_eq!(needed(&content), Some((30, true)));
    assert!(!content.is_complete());
}

/// Acknowledged entries after the snapshot stay, and so does the vote.
#[test]
fn entries_after_the_snapshot_stay() {
    for snapshot in [at(9, 2), at(10, 3), at(12, 3), at(14, 3)] {
        let (disk, mut wal, mut content) = log(None);
        let before = content.clone();
        restart_after(&mut wal, &mut content, snapshot, || panic!("unexpected decision"))
            .expect("it matches");
        assert_eq!(content, before);
        drop(wal);
        assert_eq!(open(&disk).1.entries, before.entries);
    }
}

#[test]
fn a_log_without_the_snapshots_entry_is_replaced() {
    // The snapshot is beyond the end of the log, or at an uncommitted entry of another term.
    for (snapshot, vote) in [(at(15, 4), 7), (at(40, 6), 0), (at(13, 4), 7)] {
        let (disk, mut wal, mut content) = log(None);
        let mut decided = false;
        restart_after(&mut wal, &mut content, snapshot, || decided = true).expect("replaced");
        assert!(decided);
        let kept = HardState { term: snapshot.term.0.max(5), vote, commit: snapshot.index.0 };
        let expected = (kept, Some(snapshot), Vec::new());
        assert_eq!((content.hard_state, content.begins_after, content.entries), expected);
        drop(wal);
        let again = open(&disk).1;
        assert_eq!(needed_snapshot(&again).map(|needed| needed.at_least), Some(snapshot.index));
        assert_eq!((again.hard_state, again.begins_after, again.entries), expected);
    }
}

/// A snapshot can have the same IDs but a different history, if it comes from a copy of the cluster that continued
/// independently.
#[test]
fn a_snapshot_that_contradicts_committed_entries_is_refused() {
    for (begin, snapshot) in [(None, at(11, 4)), (Some(at(9, 3)), at(9, 2))] {
        let (disk, mut wal, mut content) = log(begin);
        let before = content.clone();
        let refused = restart_after(&mut wal, &mut content, snapshot, || panic!("unexpected decision"));
        assert!(matches!(refused, Err(Error::Damaged { .. })), "{refused:?}");
        drop(wal);
        assert_eq!(open(&disk).1.entries, before.entries);
    }
}

fn member(id: u64, is_learner: bool) -> Member {
    let peer_ur_ls = vec![format!("http://127.0.0.1:{id}")];
    Member { id, peer_ur_ls, is_learner, ..Member::default() }
}

/// All entries in the log count as committed, including membership changes. The removals of the other members are one
/// WAL record in a new term.
#[test]
fn a_forced_new_cluster_keeps_the_log() {
    for (is_learner, expected) in [(false, 2), (true, 3)] {
        let (disk, mut wal, mut content) = log(None);
        let added = MemberChange { kind: Some(Change::Add(member(4, true))), ..MemberChange::default() };
        let data = batch_of(MemberId(2), added);
        content.entries[4] = WalEntry { kind: CHANGE, data, ..content.entries[4].clone() };
        let members = Membership::new(vec![member(1, is_learner), member(2, false)]);
        let before = content.clone();
        let output = tempfile::NamedTempFile::new().expect("a file");
        let writer = Arc::new(output.reopen().expect("opened"));
        let _logging =
            tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());
        force_new_cluster(&mut wal, &mut content, at(11, 3), members.clone(), MemberId(1)).expect("written");
        if is_learner {
            let logged = std::io::read_to_string(output).expect("read");
            assert!(logged.contains("dropped=2"), "the promotion drops no member: {logged}");
        }
        let last = 14 + expected;
        assert_eq!(content.hard_state, HardState { term: 6, vote: 1, commit: last });
        drop(wal);
        let (mut wal, again) = open(&disk);
        assert_eq!((again.hard_state, again.entries.len()), (content.hard_state, content.entries.len()));
        assert_eq!(again.entries[..4], before.entries[..4]);
        assert!(again.entries[5..].iter().all(|entry| (entry.term, entry.kind) == (6, CHANGE)));
        // Until the store has applied the removals, every startup finds them in the WAL.
        let removed =
            |applied, members| removed_after(&content, LogIndex(applied), members).expect("valid entries");
        assert_eq!(removed(11, &members), BTreeSet::from([MemberId(2), MemberId(4)]));
        assert_eq!(removed_after(&before, LogIndex(11), &members).expect("valid"), BTreeSet::new());
        let mut after = members.clone();
        for change in changes_after(&content, LogIndex(11)).expect("valid entries") {
            after.apply(&change).expect("allowed");
        }
        assert_eq!((after.voters(), after.learners()), (vec![1], vec![]));
        assert!(after.is_removed(MemberId(2)) && after.is_removed(MemberId(4)));
        assert_eq!(removed(last, &after), BTreeSet::new());
        // A second call changes nothing.
        let written = content.clone();
        force_new_cluster(&mut wal, &mut content, at(last, 6), after, MemberId(1)).expect("nothing to do");
        assert_eq!(content, written);
    }
}

#[test]
fn only_a_member_can_force_a_new_cluster() {
    let (_disk, mut wal, mut content) = log(None);
    let members = Membership::new(vec![member(2, false)]);
    let refused = force_new_cluster(&mut wal, &mut content, at(11, 3), members, MemberId(1));
    assert!(matches!(refused, Err(super::super::Error::NotAMember(MemberId(1)))));
}

#[test]
fn continue_alone_ignores_an_uncommitted_removal_of_the_survivor() {
    let (disk, mut wal, mut content) = log(None);
    let data =
        batch_of(MemberId(2), MemberChange { kind: Some(Change::Remove(1)), ..MemberChange::default() });
    content.entries[3] = WalEntry { kind: CHANGE, data, ..content.entries[3].clone() };
    wal.append(None, &content.entries[3..]).expect("written");
    let members = Membership::new(vec![member(1, false), member(2, false)]);
    assert!(force_new_cluster(&mut wal, &mut content, at(11, 3), members.clone(), MemberId(1)).is_err());
    continue_alone(&mut wal, &mut content, at(11, 3), members.clone(), MemberId(1)).expect("written");
    drop(wal);
    let (_, again) = open(&disk);
    assert_eq!((&again.entries, again.hard_state.commit), (&content.entries, 15));
    let tail: Vec<_> = again.entries[2..5].iter().map(|entry| (entry.term, entry.data.len())).collect();
    assert_eq!(tail, [(3, 4), (6, 0), (6, 4)]);
    assert_eq!(removed_after(&again, LogIndex(11), &members).expect("valid"), BTreeSet::from([MemberId(2)]));
}
