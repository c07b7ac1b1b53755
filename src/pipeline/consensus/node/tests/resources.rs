//! Tests what a leader reserves, queues and resends while its followers have disk faults or are unreachable.

use super::*;
use crate::pipeline::consensus::health::DiskHealth;

impl Node {
    /// Each kind of unfinished work, and whether this node has any.
    pub(crate) fn pending_work(&self) -> [(&'static str, bool); 11] {
        let raft = &self.raw.raft;
        [
            ("proposals in raft", !self.pending.is_empty()),
            ("queued proposals", !self.queued.is_empty() || !self.changes.is_empty()),
            ("uncommitted bytes", self.is_leader() && raft.uncommitted_size() > 0),
            ("reads", self.reads.len() > 0 || self.has_granted() || raft.pending_read_count() > 0),
            ("withheld entries", !self.withheld.is_empty()),
            ("a leadership transfer", self.is_transferring()),
            ("stalled followers", !self.stalls.is_empty()),
            ("members that catch up", !self.catching_up.is_empty()),
            ("a received snapshot", self.received_snapshot.is_some()),
            ("retained segments", self.log().kept_bytes() > 0),
            ("loaded segments", self.log().has_loaded_segments()),
        ]
    }
}

/// Delivers a heartbeat response in which follower `from` reports its disk health. Returns the messages that the leader
/// then sends.
fn report(leader: &mut Node, from: u64, disk_health: DiskHealth) -> Vec<Message> {
    let mut response = Message { from, ..message(MessageType::MsgHeartbeatResponse) };
    FollowerReport { disk_health, disks: Default::default(), avoids_leading: false }.add_to(&mut response);
    leader.receive(response).expect("accepted");
    run(leader)
}

/// Creates a leader that has committed entry 3, although member 3 did not accept that entry.
fn leader_with_a_stalled_follower() -> Node {
    let mut leader = leader_of(&MemoryDisk::default(), 3);
    commit_another(&mut leader, 3);
    leader.unreachable(MemberId(3));
    leader
}

/// Runs 400 ticks, in which members 2 and 3 report the given disk health. Returns the ticks between the last two
/// attempts to send entries to member 3.
fn last_pause(leader: &mut Node, of_2: DiskHealth, of_3: DiskHealth) -> usize {
    let attempts: Vec<_> = (0..400)
        .filter(|_| {
            leader.tick();
            report(leader, 2, of_2);
            report(leader, 3, of_3).iter().any(|message| message.to == 3 && !message.entries.is_empty())
        })
        .collect();
    attempts[attempts.len() - 1] - attempts[attempts.len() - 2]
}

#[test]
fn a_full_follower_gets_entries_less_often_unless_the_quorum_needs_it() {
    let mut leader = leader_with_a_stalled_follower();
    assert_eq!(last_pause(&mut leader, DiskHealth::Good, DiskHealth::Degraded), 100);
    assert_eq!(
        last_pause(&mut leader, DiskHealth::Degraded, DiskHealth::Degraded),
        10,
        "the quorum needs it"
    );
    assert_eq!(last_pause(&mut leader, DiskHealth::Good, DiskHealth::Good), 1, "it has space again");
    assert_eq!(last_pause(&mut leader, DiskHealth::Good, DiskHealth::Slow), 1);
}

#[test]
fn a_full_follower_that_accepts_entries_gets_the_next_ones_at_once() {
    let mut leader = leader_with_a_stalled_follower();
    last_pause(&mut leader, DiskHealth::Good, DiskHealth::DegradedAndFull);
    acknowledge(&mut leader, 3, 3);
    leader.propose([proposal(vec![b'c'; 100])]);
    assert!(run(&mut leader).iter().any(|message| message.to == 3 && message.entries.len() == 1));
}

/// A member whose WAL is full receives a whole snapshot, and then cannot install it. The leader must back off before it
/// creates the next one.
#[test]
fn the_next_snapshot_waits_until_a_delivered_one_has_helped() {
    let mut leader = leader_with_a_snapshot(&MemoryDisk::default());
    run(&mut leader);
    let ticks_until_request = |leader: &mut Node| {
        (1..1000).find(|_| {
            leader.tick();
            report(leader, 2, DiskHealth::Good);
            leader.raw.raft.mut_prs().get_mut(3).expect("it is a member").become_probe();
            report(leader, 3, DiskHealth::Degraded);
            leader.take_snapshot_request().is_some()
        })
    };
    for factor in [1, 2, 4] {
        leader.snapshot_sent(MemberId(3), true);
        assert_eq!(ticks_until_request(&mut leader), Some(factor * SNAPSHOT_RETRY_TICKS));
    }
    leader.snapshot_sent(MemberId(3), true);
    acknowledge(&mut leader, 3, 8);
    commit_another(&mut leader, 9);
    leader.cut_log(LogIndex(9), LogIndex(9), 0).expect("cut");
    assert_eq!(ticks_until_request(&mut leader), Some(1), "it has installed the snapshot");
}

/// Member 2 has frozen just after reporting good disk health, so writes are committed through member 3, whose disk is
/// full.
#[test]
fn writes_stop_before_they_use_up_the_reserve_of_a_full_follower() {
    let mut leader = leader_of(&MemoryDisk::default(), 3);
    report(&mut leader, 2, DiskHealth::Good);
    report(&mut leader, 3, DiskHealth::DegradedAndFull);
    let mut last = 2;
    while !leader.followers_with_space_lag() {
        last += 1;
        leader.propose([proposal(vec![b'c'; 100])]);
        run(&mut leader);
        acknowledge(&mut leader, 3, last);
        assert!(2 * leader.log().bytes() < 4096, "half of the reserve is gone");
    }
    assert!(last > 4 && !leader.needs_full_follower());
    acknowledge(&mut leader, 2, last);
    assert!(!leader.followers_with_space_lag(), "member 2 was only slow");
}

/// If all queued proposals were written in one step, they would need a WAL segment of their total size, and each
/// reservation of space would preallocate a larger segment.
#[test]
fn proposals_that_waited_for_a_leader_are_written_in_several_steps() {
    let mut node = node_of(&MemoryDisk::default(), Membership::new(voters(3)), WalOptions::default());
    let mut callers = Vec::new();
    node.propose((0..20).map(|_| {
        let (reply, caller) = tokio::sync::oneshot::channel();
        callers.push(caller);
        Proposal { reply, ..proposal(vec![b'c'; 1 << 20]) }
    }));
    become_leader(&mut node);
    let written = [(); 3].map(|()| {
        node.start_queued();
        run(&mut node);
        node.log().bytes() >> 20
    });
    assert_eq!(written, [8, 16, 20]);
}

#[test]
fn a_new_leader_reports_no_lag_for_a_member_that_has_not_responded() {
    let mut leader = node_of(&MemoryDisk::default(), Membership::new(voters(3)), WalOptions::default());
    become_leader(&mut leader);
    acknowledge(&mut leader, 2, 2);
    assert_eq!(leader.lags(), [(MemberId(2), 0)]);
}

#[test]
fn a_committed_membership_change_leaves_no_uncommitted_bytes() {
    let mut leader = leader_of(&MemoryDisk::default(), 3);
    leader.applied(LogIndex(2));
    leader.propose_change(proposal(Command::from(Kind::MemberChange(removal(3))).encode_to_vec()));
    leader.start_queued();
    run(&mut leader);
    acknowledge(&mut leader, 2, 3);
    assert!(leader.members().is_removed(MemberId(3)));
    assert_eq!(leader.raw.raft.uncommitted_size(), 0);
}
