//! Short regression tests for cluster bugs. The comment on each test describes the bug that it guards against.

use tokio::sync::oneshot::error::TryRecvError;

use super::process::ELECTION_TICKS;
use super::script::Script;
use crate::base::ids::{LeaseId, MemberId};
use crate::cluster::background::stalled_loop::StatusPoll;
use crate::pipeline::consensus::{ConsensusError, Message, MessageType};
use crate::state::command::{Command, Kind};
use crate::wire::etcdserverpb as pb;

/// Bug found by the cluster simulation with seed 1: after the leader was removed, raft looked it up in the membership,
/// did not find it, and panicked.
#[test]
fn a_leader_transfers_leadership_before_its_removal() {
    let mut script = Script::new(3);
    script.elect(1);
    let mut response = script.remove(1, 1);
    script.settle(|_| true);
    assert_eq!(response.try_recv(), Ok(Err(ConsensusError::NotLeader)));
    let leader = if script.process(2).is_leader() { 2 } else { 3 };
    let mut response = script.remove(leader, 1);
    script.settle(|_| true);
    assert!(matches!(response.try_recv(), Ok(Ok(_))), "the new leader does not remove the old one");
}

/// Bug found by the cluster simulation with seed 15: after a crash, the remaining member forgot that the removal of its
/// peer was committed. It then needed the vote of the removed member, which had already stopped permanently.
#[test]
fn a_committed_removal_survives_a_crash() {
    for crash_store in [false, true] {
        let mut script = Script::new(2);
        script.elect(1);
        let mut response = script.remove(1, 2);
        script.settle(|_| true);
        assert!(matches!(response.try_recv(), Ok(Ok(_))));
        if !crash_store {
            script.process(1).persist();
        }
        script.crash(2);
        script.crash(1);
        script.start(1);
        script.elect(1);
    }
}

/// Bug found by the cluster simulation with seed 1330: a leader committed its own removal, which the previous leader
/// had proposed. It shut down before the remaining member learned of the commit.
#[test]
fn a_removed_leader_first_informs_the_remaining_members() {
    let mut script = Script::new(2);
    script.elect(1);
    let index = script.process(1).applied().index.0 + 1;
    let _removal = script.remove(1, 2);
    // Member 2 receives the removal entry, but its response is lost.
    script.settle(|message| message.from == 1);
    for _ in 0..4 * ELECTION_TICKS {
        script.tick(1);
        script.settle(|_| false);
    }
    script.elect_with_filter(2, |message| message.from == 1 || message.commit < index);
    assert!(!script.knows_removed(2, 2), "the leader applies its removal before member 1 knows of it");
    for _ in 0..2 {
        script.tick(2);
        script.settle(|_| true);
    }
    assert!(script.knows_removed(1, 2) && script.knows_removed(2, 2));
    script.crash(2);
    script.elect(1);
}

/// Bug: a member that lost its leader right after installing a snapshot campaigned from its old raft log position. The
/// raft log no longer contained that position, so raft panicked.
#[test]
fn a_member_can_campaign_right_after_a_snapshot() {
    let mut script = Script::new(3);
    script.elect(3);
    script.process(3).runner.idle().expect("no turn is running").limit_kept_log(0, false);
    for _ in 0..20 {
        let put = pb::PutRequest { key: "a".into(), value: vec![0; 1000].into(), ..Default::default() };
        let _response = script.process(3).propose(&Kind::Put(put).into());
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
    // Tick raft directly, without a loop iteration in between, because an iteration would update raft's applied index
    // and hide the bug.
    (0..2 * ELECTION_TICKS).for_each(|_| script.process(1).node().tick());
    let kinds: Vec<_> = script.run(1).iter().map(Message::get_msg_type).collect();
    assert!(kinds.contains(&MessageType::MsgRequestPreVote), "member 1 does not campaign: {kinds:?}");
}

pub(super) fn put() -> Kind {
    Kind::Put(pb::PutRequest { key: "a".into(), ..Default::default() })
}

fn grant(ttl: i64) -> Kind {
    Kind::LeaseGrant(pb::LeaseGrantRequest { id: 5, ttl })
}

fn revoke() -> Kind {
    Kind::LeaseRevoke(pb::LeaseRevokeRequest { id: 5 })
}

/// Proposes a command at member `id`, delivers all messages, and asserts that the command succeeds.
pub(super) fn write(script: &mut Script, id: u64, kind: Kind) {
    let mut response = script.process(id).propose(&kind.into());
    script.settle(|_| true);
    assert!(matches!(response.try_recv(), Ok(Ok(_))));
}

/// Advances the members `ids` by `ticks` ticks. After each tick, delivers the messages that `filter` accepts and drops
/// the others.
pub(super) fn run_ticks(
    script: &mut Script,
    ids: &[u64],
    ticks: usize,
    mut filter: impl FnMut(&Message) -> bool,
) {
    for _ in 0..ticks {
        ids.iter().for_each(|id| script.tick(*id));
        script.settle(&mut filter);
    }
}

/// Bug: a sole voter served linearizable reads without a read barrier, although its learner had already applied later
/// entries.
#[test]
fn a_single_voter_waits_for_what_its_learner_has_applied() {
    let mut script = Script::with_learners(1, 1);
    script.elect(1);
    write(&mut script, 1, grant(60));
    script.blocked_apply = Some(1);
    write(&mut script, 2, revoke());
    let (mut read, mut renewal) = (script.process(1).read(), script.process(1).renew(LeaseId(5)));
    script.settle(|_| true);
    assert_eq!(read.try_recv(), Err(TryRecvError::Empty));
    assert!(matches!(renewal.try_recv(), Err(TryRecvError::Empty)));
    script.blocked_apply = None;
    script.settle(|_| true);
    assert_eq!(read.try_recv(), Ok(Ok(())));
    assert!(matches!(renewal.try_recv(), Ok(Ok(Ok(0)))));
}

/// Bug: confirming a lease renewal without a read barrier required a status response from every member, instead of a
/// majority. The test delivers no raft messages, so no read barrier can complete.
#[test]
fn a_majority_of_voters_in_the_term_confirms_a_renewal() {
    for (responder, later_terms, is_confirmed) in [(2, 0, true), (2, 1, false), (4, 0, false)] {
        let mut script = Script::with_learners(3, 1);
        script.elect(1);
        write(&mut script, 1, grant(60));
        let mut renewal = script.process(1).renew(LeaseId(5));
        script.tick(1);
        let leader = script.process(1);
        let raft_term = leader.handle.status().term.0 + later_terms;
        let status = pb::StatusResponse { raft_term, ..Default::default() };
        StatusPoll::start(&leader.handle, &leader.members).record_status(MemberId(responder), &status);
        assert_eq!(matches!(renewal.try_recv(), Ok(Ok(Ok(60)))), is_confirmed, "member {responder}");
    }
}

/// Bug: after a stall, the consensus loop proposed commands whose clients had given up long before.
#[test]
fn only_commands_of_the_leader_outlive_their_callers() {
    let mut script = Script::new(1);
    script.elect(1);
    write(&mut script, 1, grant(60));
    let process = script.process(1);
    let (revision, only_in_term) = (process.reader.revision(), process.handle.status().term.0);
    drop(process.propose(&put().into()));
    drop(process.propose(&Command { only_in_term, ..revoke().into() }));
    script.settle(|_| true);
    assert_eq!(script.process(1).reader.revision(), revision);
    assert!(!script.process(1).leases.exists(LeaseId(5)));
}

/// Bug: a client revoked its lease through a follower, and was granted a new lease with the same ID. The leader had
/// applied neither command, so it expired the old lease, which revoked the new one.
#[test]
fn expiry_of_a_revoked_lease_does_not_revoke_a_new_lease_with_the_same_id() {
    let mut script = Script::new(3);
    script.elect(1);
    write(&mut script, 1, grant(1));
    let term = script.process(1).handle.status().term;
    assert!(script.process(1).leader.lead(term));
    run_ticks(&mut script, &[1], 3 * ELECTION_TICKS, |_| true);
    script.blocked_apply = Some(1);
    write(&mut script, 2, revoke());
    write(&mut script, 2, grant(600));
    let mut expiry = script.process(1).expire(term);
    script.settle(|_| true);
    script.blocked_apply = None;
    run_ticks(&mut script, &[1], 1, |_| true);
    assert_eq!(expiry.try_recv(), Ok(Ok(())));
    assert!(script.process(1).leases.exists(LeaseId(5)));
}

/// Bug: a revocation that the leader had proposed was lost when it lost leadership. When it became leader again, the
/// expiry of that lease waited for the index of the lost entry, which an idle cluster never reached.
#[test]
fn a_revocation_that_was_never_committed_delays_no_expiry() {
    let mut script = Script::new(3);
    script.elect(1);
    write(&mut script, 1, grant(1));
    for kind in std::iter::repeat_with(put).take(5).chain([revoke()]) {
        let _response = script.process(1).propose(&kind.into());
        script.settle(|_| false);
    }
    for next in [2, 1] {
        let leader = 3 - next;
        script.process(next).handle.unreachable(MemberId(leader));
        script.process(3).handle.unreachable(MemberId(leader));
        script.elect_with_filter(next, |message| message.from != leader && message.to != leader);
        run_ticks(&mut script, &[next], 2, |_| true);
    }
    let term = script.process(1).handle.status().term;
    assert!(script.process(1).leader.lead(term));
    run_ticks(&mut script, &[1], 3 * ELECTION_TICKS, |_| true);
    let _expiry = script.process(1).expire(term);
    script.settle(|_| true);
    assert!(!script.process(1).leases.exists(LeaseId(5)));
}

/// Bug: while the expiry job waited for `apply`, another lease was granted. The job then started that lease's TTL from
/// the time at which the wait had started, so the lease expired early.
#[test]
fn a_lease_that_is_granted_during_a_slow_expiry_gets_its_full_time() {
    let mut script = Script::new(3);
    script.elect(1);
    write(&mut script, 1, grant(1));
    let term = script.process(1).handle.status().term;
    assert!(script.process(1).leader.lead(term));
    run_ticks(&mut script, &[1], 3 * ELECTION_TICKS, |_| true);
    script.blocked_apply = Some(1);
    let mut expiry = script.process(1).expire(term);
    run_ticks(&mut script, &[1], 5 * ELECTION_TICKS, |_| true);
    write(&mut script, 2, grant(4));
    script.blocked_apply = None;
    script.settle(|_| true);
    assert_eq!(expiry.try_recv(), Ok(Ok(())));
    let process = script.process(1);
    let lease_ttl = process.leases.time_to_live(LeaseId(5), false, process.handle.progress().now());
    assert_eq!(lease_ttl.map(|lease| lease.remaining), Some(4));
}

/// Bug: a leader that was shutting down transferred leadership to the follower with the higher ID, although that
/// follower had reported a slow store.
#[test]
fn a_slow_member_is_the_second_choice_for_a_leadership_transfer() {
    for (slow, fast) in [(2, 3), (3, 2)] {
        // Raft resets its record of recently active followers once per election timeout, so try the transfer at every
        // tick of that period.
        for ticks in 2 * ELECTION_TICKS..3 * ELECTION_TICKS {
            let mut script = Script::new(3);
            script.elect(1);
            script.process(slow).handle.progress().store_thread.start_task();
            run_ticks(&mut script, &[1, 2, 3], ticks, |_| true);
            script.process(slow).handle.progress().store_thread.set_idle();
            run_ticks(&mut script, &[1, 2, 3], 3, |_| true);
            run_ticks(&mut script, &[1], 1, |_| false);
            script.process(1).handle.transfer_leadership(None);
            script.settle(|_| true);
            assert!(script.process(fast).is_leader(), "member {slow} is slow for {ticks} ticks");
        }
    }
}

/// Bug: after losing their leader, both followers campaigned in the same tick and split the vote.
#[test]
fn followers_of_a_lost_leader_campaign_one_after_the_other() {
    for (behind, winner, ticks) in [(3, 2, 2), (2, 3, 4)] {
        let mut script = Script::new(3);
        script.elect(1);
        let term = script.process(1).handle.status().term.0;
        let _response = script.process(1).propose(&put().into());
        script.settle(|message| message.to != behind);
        script.crash(1);
        [2, 3].into_iter().for_each(|id| script.process(id).handle.unreachable(MemberId(1)));
        script.settle(|_| true);
        let mut candidates = Vec::new();
        run_ticks(&mut script, &[2, 3], ticks, |message| {
            candidates
                .extend((message.get_msg_type() == MessageType::MsgRequestPreVote).then_some(message.from));
            true
        });
        candidates.dedup();
        assert_eq!(candidates, (2..=winner).collect::<Vec<_>>());
        let status = script.process(winner).handle.status();
        assert_eq!((status.is_leader, status.term.0), (true, term + 1));
    }
}

/// Bug: when a peer link came up just after a member had voted, the member campaigned before it received a message from
/// the winner, and deposed the winner.
#[test]
fn a_member_does_not_campaign_just_after_its_vote() {
    let mut script = Script::new(3);
    let is_no_append = |message: &Message| message.get_msg_type() != MessageType::MsgAppend;
    script.process(3).handle.reachable(MemberId(1));
    script.elect_with_filter(3, is_no_append);
    script.process(1).handle.reachable(MemberId(2));
    script.settle(is_no_append);
    run_ticks(&mut script, &[1], ELECTION_TICKS - 1, |message| panic!("a voter sends {message:?}"));
}
