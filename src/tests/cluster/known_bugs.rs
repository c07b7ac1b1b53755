//! One short test for each bug of a cluster that was found.

use super::process::ELECTION_TICKS;
use super::script::Script;
use crate::pipeline::consensus::{ConsensusError, Message, MessageType};
use crate::state::command::Kind;
use crate::wire::etcdserverpb as pb;

/// Simulated clusters, seed 1: raft searched the members in vain for the removed leader, and panicked.
#[test]
fn a_leader_transfers_leadership_before_its_removal() {
    let mut script = Script::new(3);
    script.lead(1);
    let mut answer = script.remove(1, 1);
    script.settle(|_| true);
    assert_eq!(answer.try_recv(), Ok(Err(ConsensusError::NotLeader)));
    let leader = if script.process(2).is_leader() { 2 } else { 3 };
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
        script.tick(1);
        script.settle(|_| false);
    }
    script.lead_while(2, |message| message.from == 1 || message.commit < index);
    assert!(!script.knows_removed(2, 2), "the leader applies its removal before member 1 knows of it");
    for _ in 0..2 {
        script.tick(2);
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
    script.process(3).runner.idle().expect("no turn is running").limit_kept_log(0, false);
    for _ in 0..20 {
        let put = pb::PutRequest { key: "a".into(), value: vec![0; 1000].into(), ..Default::default() };
        drop(script.process(3).propose(&Kind::Put(put).into()));
        script.settle(|message| message.to != 1);
    }
    script.process(3).persist();
    for _ in 0..ELECTION_TICKS {
        script.tick(3);
        script.settle(|_| true);
    }
    let snapshot = script.snapshots.pop().expect("member 1 needs a snapshot");
    assert!(script.process(1).receive_snapshot(&snapshot));
    script.run(1);
    assert_eq!(script.process(1).applied(), script.process(3).applied());
    // These ticks come before the next run, which would tell raft the applied index.
    (0..2 * ELECTION_TICKS).for_each(|_| script.process(1).node().tick());
    let kinds: Vec<_> = script.run(1).iter().map(Message::get_msg_type).collect();
    assert!(kinds.contains(&MessageType::MsgRequestPreVote), "member 1 does not campaign: {kinds:?}");
}
