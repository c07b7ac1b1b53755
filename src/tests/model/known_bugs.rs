//! Short regression tests for known bugs in etcd and Decklog. The randomized tests also cover these cases, but these
//! tests document them.

use bytes::Bytes;

use crate::base::ids::{LeaseId, Revision};
use crate::state::command::{Command, Kind, Outcome, Rejection};
use crate::state::mvcc::RangeOutput;
use crate::storage::{Store, StoreBatch, StoredChange, Table};
use crate::tests::model::test_member::{StoreLocation, TestMember};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;

pub fn put(key: &'static str) -> Kind {
    Kind::Put(pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
}

pub fn delete(key: &'static str) -> Kind {
    Kind::DeleteRange(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
}

pub fn compact(revision: i64) -> Kind {
    Kind::Compact(pb::CompactionRequest { revision, physical: false })
}

fn apply(member: &mut TestMember, command: Kind) -> Outcome {
    member.apply(vec![command]).remove(0).expect("the command is accepted")
}

/// Returns (revision, key, whether it is a put) for each change from revision `from` onwards.
fn changes(member: &TestMember, from: i64) -> Vec<(i64, Bytes, bool)> {
    let mut changes = Vec::new();
    let visit = &mut |change: crate::state::mvcc::Change| {
        changes.push((change.at.main.0, change.key, change.kind == crate::state::mvcc::ChangeKind::Put));
        std::ops::ControlFlow::Continue(())
    };
    let reader = member.reader();
    reader.snapshot().changes(Revision(from), reader.revision(), visit).expect("the changes are read");
    changes
}

/// etcd issue 13766: the data and the applied index were written separately. After a crash between the two writes, half
/// an entry was applied again.
#[test]
fn the_applied_index_is_stored_with_its_data() {
    let store = crate::storage::MemoryStore::new();
    let revision = |store: &crate::storage::MemoryStore| {
        let rows = store.table(Table::Meta).expect("the table is read");
        rows.first().map_or(0, |(_, value)| value[0])
    };
    for crash in 0..6 {
        for index in 1..4_u8 {
            let store_batch = StoreBatch {
                applied: crate::base::ids::LogPosition {
                    index: crate::base::ids::LogIndex(index.into()),
                    term: crate::base::ids::Term(1),
                },
                changes: vec![StoredChange {
                    at: crate::base::ids::FullRevision::new(i64::from(index) + 1, 0),
                    tombstone: false,
                    pair: Bytes::new(),
                }],
                tables: vec![crate::storage::TableWrite {
                    table: Table::Meta,
                    key: "revision".into(),
                    value: Some(vec![index].into()),
                }],
            };
            store.write(&store_batch).expect("the batch is written");
        }
        store.crash(crash);
        assert_eq!(u64::from(revision(&store)), store.applied().index.0);
    }
}

/// A restart can replay entries that the stored state already includes. Replaying them must have no effect.
#[test]
fn a_replayed_entry_is_not_applied_again() {
    let mut member = TestMember::new(StoreLocation::memory());
    apply(&mut member, put("a"));
    apply(&mut member, put("a"));
    member.publish();
    member.persist(usize::MAX);
    assert_eq!(member.restart(), 2);
    member.replay(0);
    assert_eq!(member.reader().revision(), Revision(3));
}

/// etcd issue 14685: the end of a defragmentation committed data without the applied index. The test restarts the
/// member in the middle of a defragmentation, and again after one has finished.
#[test]
fn an_interrupted_defragmentation_keeps_the_applied_index() {
    let mut member = TestMember::new(StoreLocation::disk());
    for _ in 0..400 {
        apply(&mut member, put("a"));
        member.publish();
    }
    member.persist(usize::MAX);
    member.defragment();
    apply(&mut member, put("b"));
    member.publish();
    member.persist(usize::MAX);
    let applied_before = member.restart();
    assert_eq!((applied_before, member.reader().revision()), (401, Revision(402)));
    for _ in 0..20 {
        member.defragment();
    }
    assert_eq!((member.restart(), member.reader().revision()), (401, Revision(402)));
}

/// etcd issue 17780: after a crash during a compaction that removed every key, the revision was lower than before.
#[test]
fn an_interrupted_compaction_never_lowers_the_revision() {
    for slices in 0..8 {
        let mut member = TestMember::new(StoreLocation::memory());
        for key in ["a", "b", "c"] {
            apply(&mut member, put(key));
        }
        for key in ["a", "b", "c"] {
            apply(&mut member, delete(key));
        }
        apply(&mut member, compact(7));
        member.publish();
        member.persist(usize::MAX);
        for _ in 0..slices {
            member.compact(1);
        }
        let applied = member.restart();
        assert_eq!((member.reader().revision(), member.reader().compacted()), (Revision(7), Revision(7)));
        member.replay(applied);
        let Outcome::Put(response) = apply(&mut member, put("d")) else {
            panic!("expected the outcome of a put")
        };
        assert_eq!(response.header.expect("each response has a header").revision, 8, "after {slices} slices");
    }
}

/// etcd issues 18089 and 19179: a watch that started at the compacted revision missed a deletion at exactly that
/// revision.
#[test]
fn a_deletion_at_the_compacted_revision_stays_readable() {
    let mut member = TestMember::new(StoreLocation::memory());
    for command in [put("a"), put("b"), delete("a"), put("c"), compact(4)] {
        apply(&mut member, command);
    }
    member.publish();
    let expected = [(4, Bytes::from_static(b"a"), false), (5, Bytes::from_static(b"c"), true)];
    assert_eq!(changes(&member, 4), expected);
    member.settle();
    assert_eq!(changes(&member, 4), expected);
    member.restart();
    assert_eq!(changes(&member, 4), expected);
    assert!(member.reader().snapshot().hash_kv(3).is_err());
}

/// etcd issue 18667: a transaction that read a compacted revision failed on only some members, depending on how far
/// their compactions had progressed.
#[test]
fn a_transaction_on_a_compacted_revision_always_fails() {
    let read_old = || {
        let range = pb::RangeRequest { key: "a".into(), revision: 3, ..Default::default() };
        let op = |request| pb::RequestOp { request: Some(request) };
        let put = pb::PutRequest { key: "x".into(), ..Default::default() };
        let success = vec![op(Request::RequestPut(put)), op(Request::RequestRange(range))];
        Kind::Txn(pb::TxnRequest { success, ..Default::default() })
    };
    let mut member = TestMember::new(StoreLocation::memory());
    for command in [put("a"), put("a"), put("a"), compact(4)] {
        apply(&mut member, command);
    }
    let refused = vec![Err(Rejection::Compacted)];
    assert_eq!(member.apply(vec![read_old()]), refused, "before it is published");
    member.publish();
    assert_eq!(member.apply(vec![read_old()]), refused, "before anything is removed");
    member.settle();
    assert_eq!(member.apply(vec![read_old()]), refused, "after everything is removed");
    let applied = member.restart();
    assert_eq!(member.reader().compacted(), Revision(4));
    member.replay(applied);
    assert_eq!(member.apply(vec![read_old()]), refused, "after a restart");
    assert_eq!(member.reader().revision(), Revision(4), "a refused transaction has written");
}

/// Bug listed in etcd release 3.5.23: a lease was renewed after it was revoked.
#[test]
fn a_revoked_lease_is_not_renewed() {
    let mut member = TestMember::new(StoreLocation::memory());
    let now = std::time::Instant::now();
    apply(&mut member, Kind::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 }));
    assert!(member.leases().renew(LeaseId(7), now).is_some());
    apply(&mut member, Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }));
    assert!(member.leases().renew(LeaseId(7), now).is_none());
    assert!(member.leases().list(now).is_empty());
}

/// etcd issue 15247: a former leader that did not know about its successor revoked leases that the new leader had
/// renewed.
#[test]
fn the_leader_of_another_term_cannot_revoke_leases() {
    let mut member = TestMember::new(StoreLocation::memory());
    apply(&mut member, Kind::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 }));
    let revoke = Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 });
    let in_term = |term| vec![Command { only_in_term: term, ..revoke.clone().into() }];
    assert_eq!(member.apply_commands(in_term(2)), [Err(Rejection::OtherTerm)]);
    assert!(member.leases().exists(LeaseId(7)));
    assert!(member.apply_commands(in_term(1))[0].is_ok());
    assert!(!member.leases().exists(LeaseId(7)));
}

/// etcd issue 9496: each leader change and each restart reset a lease to its full TTL.
#[test]
fn a_checkpoint_survives_a_restart() {
    let mut member = TestMember::new(StoreLocation::disk());
    apply(&mut member, Kind::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 1000 }));
    let checkpoints = vec![pb::LeaseCheckpoint { id: 7, remaining_ttl: 30 }];
    apply(&mut member, Kind::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints }));
    member.publish();
    member.persist(usize::MAX);
    member.restart();
    let found = member.leases().time_to_live(LeaseId(7), false, std::time::Instant::now());
    assert_eq!(found.map(|found| (found.remaining, found.granted)), Some((30, 1000)));
}

/// Decklog bug: a single-key range that was read in chunks returned the key again after the end of the range.
#[test]
fn a_range_of_one_key_returns_it_once() {
    let mut member = TestMember::new(StoreLocation::memory());
    apply(&mut member, put("a"));
    member.publish();
    let request = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let mut cursor = member.reader().snapshot().cursor(request).expect("the revision is readable");
    assert_eq!(cursor.next(0, usize::MAX).expect("the pairs are read").len(), 0);
    assert_eq!(cursor.next(9, usize::MAX).expect("the pairs are read").len(), 1);
    assert_eq!(cursor.next(9, usize::MAX).expect("the pairs are read").len(), 0);
}

/// Decklog bug: a concurrent compaction made HashKV return a checksum that matched no actual state.
#[test]
fn a_compaction_does_not_falsify_a_checksum() {
    let mut member = TestMember::new(StoreLocation::memory());
    for command in [put("a"), put("a"), put("a")] {
        apply(&mut member, command);
    }
    member.publish();
    let pinned = member.reader().snapshot();
    apply(&mut member, compact(4));
    member.publish();
    member.settle();
    assert!(pinned.hash_kv(0).is_err(), "the checksum ignores compacted changes");
    assert_eq!(member.reader().hash_kv(0).expect("the revision is hashed").compacted, Revision(4));
}

/// Decklog bug: `apply` read all ranges of a writing transaction. A large response then crashed every member, and did
/// so again at every restart.
#[tokio::test]
async fn unread_ranges_of_a_transaction_survive_a_compaction() {
    let mut member = TestMember::new(StoreLocation::memory());
    let large = |key: &'static str, byte| pb::PutRequest {
        key: key.into(),
        value: vec![byte; 200_000].into(),
        ..Default::default()
    };
    member.apply(vec![Kind::Put(large("a", 1)), Kind::Put(large("b", 1))]);
    let everything = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let range = Request::RequestRange(everything);
    let operations = [range.clone(), Request::RequestPut(large("a", 2)), range];
    let success = operations.map(|request| pb::RequestOp { request: Some(request) }).into();
    let txn = Kind::Txn(pb::TxnRequest { success, ..Default::default() });
    let outcome = member.apply(vec![txn, delete("a"), delete("b"), put("c"), compact(7)]).remove(0);
    let Ok(Outcome::TxnWithUnreadRanges(unread)) = outcome else { panic!("apply has read the ranges") };
    member.publish();
    member.persist(usize::MAX);
    member.compact(100);
    let (response, ranges) = *unread;
    let Ok(RangeOutput::Complete(reply)) = ranges.respond(response, &mut |_| true) else {
        panic!("the pairs are not read")
    };
    let response: pb::TxnResponse = reply.into_message().await.expect("the response is valid");
    let first_bytes = |index: usize| -> Vec<u8> {
        let Some(Response::ResponseRange(range)) = &response.responses[index].response else {
            panic!("not a range")
        };
        range.kvs.iter().map(|pair| pair.decode().expect("the pair is valid").value[0]).collect()
    };
    assert_eq!([first_bytes(0), first_bytes(2)], [[1, 1], [2, 1]]);
    drop(ranges);
    member.settle();
    assert_eq!(member.stored_revisions(), [(7, 0)]);
}
