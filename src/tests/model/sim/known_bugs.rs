//! Short regression tests for known durability bugs of a single member, including some from etcd and TiKV.

use crate::base::ids::Revision;
use crate::state::command::Kind;
use crate::storage::disk::Fault;
use crate::tests::model::sim::member::{Disks, Member};
use crate::wire::etcdserverpb as pb;

fn put() -> Kind {
    Kind::Put(pb::PutRequest { key: "a".into(), ..Default::default() })
}

/// etcd issue 14370 and TiKV issue 994: a write was acknowledged and visible before the WAL was fsynced.
#[test]
fn no_write_is_visible_before_its_flush() {
    let (mut failed, mut done) = (0, 0);
    for call in 0..6 {
        for fault in [Fault::Io, Fault::Stop] {
            let disks = Disks::default();
            let mut member = Member::start(&disks).expect("a new member starts");
            disks.wal.fail_at(call, fault);
            member.propose(&[put()]);
            let settled = member.settle();
            match disks.wal.failed_call() {
                None => {
                    assert_eq!(settled.expect("no fault was reached").len(), 1);
                    done += 1;
                }
                Some(_) => {
                    assert!(settled.is_err(), "the fault at call {call} did not stop the member");
                    assert!(
                        member.take_responses().is_empty(),
                        "answered before the flush, with a fault at call {call}"
                    );
                    assert_eq!(
                        member.reader.revision(),
                        Revision(1),
                        "visible before the flush, with a fault at call {call}"
                    );
                    failed += 1;
                }
            }
        }
    }
    // The WAL makes two disk calls for the put, a write and an fsync, and each was failed in two ways.
    assert_eq!((failed, done), (4, 8));
}

/// A failed store flush must not advance the flushed index. If it did, the WAL could be truncated past entries that the
/// store does not have.
#[test]
fn a_failed_store_flush_does_not_count() {
    for fault in [Fault::Io, Fault::Full] {
        let disks = Disks::default();
        let mut member = Member::start(&disks).expect("a new member starts");
        member.propose(&[put()]);
        member.settle().expect("the log works");
        let before = member.flushed();
        // Fail the store's flush, which is call 1. Call 0 is the write.
        disks.store.fail_at(1, fault);
        drop(member.persist(9));
        assert_eq!(disks.store.failed_call(), Some("flush"));
        assert_eq!(member.flushed(), before, "the store counts the failed flush as done: {fault:?}");
    }
}

/// etcd issue 16596: a member could not start after a crash during its first startup.
#[test]
fn a_crash_during_the_first_start_is_repaired() {
    let mut interrupted = 0;
    for call in 0..40 {
        for seed in 0..4 {
            let disks = Disks::default();
            disks.wal.fail_at(call, Fault::Stop);
            interrupted += u32::from(Member::start(&disks).is_err());
            disks.wal.crash(seed);
            disks.store.crash(seed);
            let mut member = Member::start(&disks)
                .unwrap_or_else(|error| panic!("no start after a crash at call {call}: {error}"));
            member.propose(&[put()]);
            assert_eq!(member.settle().expect("the log works").len(), 1);
        }
    }
    assert!(interrupted > 20, "only {interrupted} starts met a crash");
}
