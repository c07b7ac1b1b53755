//! Tests leadership transfers, and elections that start before the election timeout.

use super::*;

fn kinds(sent: &[Message]) -> Vec<(MessageType, u64)> {
    sent.iter().map(|message| (message.get_msg_type(), message.to)).collect()
}

/// Regression test: the successor ignored `MsgTimeoutNow`, because it had a membership change to apply, and the leader
/// did not repeat the message.
#[test]
fn timeout_now_is_repeated_until_the_transfer_ends() {
    let disk = MemoryDisk::default();
    let mut leader = leader_of(&disk, 3);
    leader.transfer_leadership(MemberId(2));
    for _ in 0..3 {
        let sent = kinds(&run(&mut leader));
        assert!(sent.contains(&(MessageType::MsgTimeoutNow, 2)), "{sent:?}");
        leader.tick();
    }
    // After an election timeout the transfer is aborted, and this member still leads.
    for from in [2, 3] {
        leader.receive(Message { from, ..message(MessageType::MsgHeartbeatResponse) }).expect("accepted");
    }
    (0..ELECTION_TICKS).for_each(|_| leader.tick());
    run(&mut leader);
    leader.tick();
    assert!(leader.is_leader());
    assert!(!kinds(&run(&mut leader)).contains(&(MessageType::MsgTimeoutNow, 2)));
}

/// When the network works again, the first voter campaigns at once, without an election timeout.
#[test]
fn reconnected_voters_elect_a_leader_at_once() {
    let disk = MemoryDisk::default();
    let mut node = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
    let campaigns = |node: &mut Node| kinds(&run(node)).contains(&(MessageType::MsgRequestPreVote, 2));
    node.reachable(MemberId(9));
    node.tick();
    assert!(!campaigns(&mut node), "the peer is not a voter");
    node.reachable(MemberId(2));
    node.tick();
    assert!(campaigns(&mut node));
    node.receive(message(MessageType::MsgHeartbeat)).expect("accepted");
    node.reachable(MemberId(3));
    node.tick();
    assert!(!campaigns(&mut node) && node.leader() == MemberId(2), "there is a leader");
}
