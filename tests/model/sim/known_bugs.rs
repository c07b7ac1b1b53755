//! One short test for each known bug. The numbers are issues of etcd and TiKV.

use decklog::command::Kind;
use decklog::consensus::{ConsensusError, KeptLogLimit, Message, MessageType};
use decklog::ids::Revision;
use decklog::storage::disk::Fault;
use decklog::wire::etcdserverpb as pb;

use crate::sim::cluster::process::ELECTION_TICKS;
use crate::sim::cluster::script::Script;
use crate::sim::member::{Disks, Member};

fn put() -> Kind {
    Kind::Put(pb::PutRequest { key: "a".into(), ..Default::default() })
}

/// etcd 14370, TiKV 994: a write was answered and visible before the log was flushed.
#[test]
fn no_write_is_visible_before_its_flush() {
    let (mut failed, mut done) = (0, 0);
    for call in 0..6 {
        for fault in [Fault::Io, Fault::Stop] {
            let disks = Disks::default();
            let mut member = Member::start(&disks).expect("a new member starts");
            disks.log.fail_at(call, fault);
            member.propose(&[put()]);
            let settled = member.settle();
            match disks.log.failed_call() {
                None => {
                    assert_eq!(settled.expect("no fault was reached").len(), 1);
                    done += 1;
                }
                Some(_) => {
                    assert!(settled.is_err(), "the fault at call {call} did not stop the member");
                    assert!(
                        member.take_answers().is_empty(),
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
    // The log makes two calls: a write and a flush.
    assert_eq!((failed, done), (4, 8));
}

/// Otherwise the log would drop entries that the store does not have.
#[test]
fn a_failed_store_flush_does_not_count() {
    for fault in [Fault::Io, Fault::Full] {
        let disks = Disks::default();
        let mut member = Member::start(&disks).expect("a new member starts");
        member.propose(&[put()]);
        member.settle().expect("the log works");
        let before = member.flushed();
        // Call 0 is the write, and call 1 the flush.
        disks.store.fail_at(1, fault);
        drop(member.persist(9));
        assert_eq!(disks.store.failed_call(), Some("flush"));
        assert_eq!(member.flushed(), before, "the store counts the failed flush as done: {fault:?}");
    }
}

/// etcd 16596: a member could not start after a crash during its first start.
#[test]
fn a_crash_during_the_first_start_is_repaired() {
    let mut cut_off = 0;
    for call in 0..40 {
        for seed in 0..4 {
            let disks = Disks::default();
            disks.log.fail_at(call, Fault::Stop);
            cut_off += u32::from(Member::start(&disks).is_err());
            disks.log.crash(seed);
            disks.store.crash(seed);
            let mut member = Member::start(&disks)
                .unwrap_or_else(|error| panic!("no start after a crash at call {call}: {error}"));
            member.propose(&[put()]);
            assert_eq!(member.settle().expect("the log works").len(), 1);
        }
    }
    assert!(cut_off > 20, "only {cut_off} starts met a crash");
}

/// Simulated clusters, seed 1: raft searched the members in vain for the removed leader, and panicked.
#[test]
fn a_leader_transfers_leadership_before_its_removal() {
    let mut script = Script::new(3);
    script.lead(1);
    let mut answer = script.remove(1, 1);
    script.settle(|_| true);
    assert_eq!(answer.try_recv(), Ok(Err(ConsensusError::NotLeader)));
    let leader = if script.process(2).node.is_leader() { 2 } else { 3 };
    let mut answer = script.remove(leader, 1);
    script.settle(|_| true);
    assert!(matches!(answer.try_recv(), Ok(Ok(_))), "the new leader does not remove the old one");
}

/// Simulated clusters, seed 15: the remaining member forgot in a crash that a removal was committed. It then needed the
/// vote of the removed member, which had already stopped for good.
#[test]
fn a_committed_removal_survives_a_crash() {
    for crash_store in [false, true] {
        let mut script = Script::new(2);
        script.lead(1);
        let mut answer = script.remove(1, 2);
        script.settle(|_| true);
        assert!(matches!(answer.try_recv(), Ok(Ok(_))));
        if !crash_store {
            script.process(1).persist();
        }
        script.crash(2);
        script.crash(1);
        script.start(1);
        script.lead(1);
    }
}

/// Simulated clusters, seed 1330: a leader committed its own removal, which its predecessor had proposed. It stopped
/// before the other member knew of the commit.
#[test]
fn a_removed_leader_first_informs_the_remaining_members() {
    let mut script = Script::new(2);
    script.lead(1);
    let index = script.process(1).applied().index.0 + 1;
    drop(script.remove(1, 2));
    // Member 2 receives the entry, but its answer is lost.
    script.settle(|message| message.from == 1);
    for _ in 0..4 * ELECTION_TICKS {
        script.process(1).node.tick();
        script.settle(|_| false);
    }
    script.lead_while(2, |message| message.from == 1 || message.commit < index);
    assert!(!script.knows_removed(2, 2), "the leader applies its removal before member 1 knows of it");
    for _ in 0..2 {
        script.process(2).node.tick();
        script.settle(|_| true);
    }
    assert!(script.knows_removed(1, 2) && script.knows_removed(2, 2));
    script.crash(2);
    script.lead(1);
}

/// A member that lost its leader right after a snapshot campaigned from its old log position. The log no longer had
/// that position, so raft panicked.
#[test]
fn a_member_can_campaign_right_after_a_snapshot() {
    let mut script = Script::new(3);
    script.lead(3);
    script.process(3).node.keep_log(KeptLogLimit::for_all(0));
    for _ in 0..20 {
        let put = pb::PutRequest { key: "a".into(), value: vec![0; 1000].into(), ..Default::default() };
        drop(script.process(3).propose(&Kind::Put(put).into()));
        script.settle(|message| message.to != 1);
    }
    script.process(3).persist();
    script.process(3).cut_log().expect("the log works");
    for _ in 0..ELECTION_TICKS {
        script.process(3).node.tick();
        script.settle(|_| true);
    }
    let snapshot = script.snapshots.pop().expect("member 1 needs a snapshot");
    assert!(script.process(1).receive_snapshot(&snapshot));
    script.run(1);
    assert_eq!(script.process(1).applied(), script.process(3).applied());
    // These ticks come before the next run, which would tell raft the applied index.
    (0..2 * ELECTION_TICKS).for_each(|_| script.process(1).node.tick());
    let kinds: Vec<_> = script.run(1).iter().map(Message::get_msg_type).collect();
    assert!(kinds.contains(&MessageType::MsgRequestPreVote), "member 1 does not campaign: {kinds:?}");
}
