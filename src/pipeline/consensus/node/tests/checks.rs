//! Tests members whose histories differ because one of them lost entries that it had acknowledged.

use super::super::disputes::DISPUTE_TIMEOUTS;
use super::*;

/// Builds entry `index` of term 2. `number` stands in for the sequence number, which a proposer never reuses.
fn proposed(index: u64, number: u8) -> Entry {
    Entry { index, term: 2, data: vec![number; 100].into(), ..Entry::default() }
}

/// A follower with entries 2 to 5, of which 2 and 3 are committed.
fn follower(disk: &MemoryDisk) -> Node {
    let mut node = node_of(disk, Membership::new(voters(3)), WalOptions::default());
    let mut message = append((2..6).map(|index| proposed(index, 1)).collect());
    message.commit = 3;
    node.receive(message).expect("accepted");
    run(&mut node);
    node
}

/// Delivers `message`, lets the wait for another leader expire, and delivers it again. Returns the contradicting
/// entry's index if the node then stops with `OtherHistory`.
fn contradicted(node: &mut Node, message: Message) -> Option<u64> {
    node.receive(message.clone()).expect("the node waits for another leader");
    (0..DISPUTE_TIMEOUTS * ELECTION_TICKS).for_each(|_| node.tick());
    match node.receive(message) {
        Ok(()) => None,
        Err(Error::OtherHistory { index, leader: 2 }) => Some(index),
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn a_member_with_another_history_stops() {
    let disk = MemoryDisk::default();
    let of_term = |index, term| Entry { term, ..proposed(index, 1) };
    let sent = |entries: Vec<Entry>| Message { term: 3, ..append(entries) };
    // Entries of a later term replace uncommitted entries.
    assert_eq!(
        contradicted(&mut follower(&disk), sent(vec![proposed(2, 1), proposed(3, 1), of_term(4, 3)])),
        None
    );
    assert_eq!(contradicted(&mut follower(&disk), sent(vec![proposed(2, 1), of_term(3, 3)])), Some(3));
    let behind = Message { index: 3, log_term: 3, ..sent(vec![]) };
    assert_eq!(contradicted(&mut follower(&disk), behind.clone()), Some(3));
    // Messages of a former leader are ignored.
    assert_eq!(contradicted(&mut follower(&disk), Message { term: 1, ..behind }), None);
    // Entries with the same index and term must be equal, even before they are committed.
    let again: Vec<_> = (2..6).map(|index| proposed(index, 1)).collect();
    assert_eq!(contradicted(&mut follower(&disk), sent(again)), None);
    assert_eq!(
        contradicted(&mut follower(&disk), sent(vec![proposed(2, 1), proposed(3, 1), proposed(4, 2)])),
        Some(4)
    );
}

#[test]
fn a_leader_with_another_history_is_replaced() {
    let mut node = follower(&MemoryDisk::default());
    let other_history = Message { term: 3, index: 3, log_term: 3, ..append(vec![]) };
    node.receive(other_history.clone()).expect("the node waits for another leader");
    let campaign =
        |from| Message { from, term: 4, index: 9, log_term: 3, ..message(MessageType::MsgRequestVote) };
    node.receive(campaign(2)).expect("ignored");
    node.receive(campaign(3)).expect("accepted");
    let votes: Vec<_> = run(&mut node).iter().map(|vote| (vote.to, vote.reject)).collect();
    assert_eq!(votes, [(3, false)]);
    node.receive(Message { from: 3, term: 4, ..message(MessageType::MsgHeartbeat) }).expect("accepted");
    assert_eq!(contradicted(&mut node, other_history), None);
}

/// The leader's and the follower's logs both end with entry 5 of term 2, so only the probe's checksum can reveal a
/// difference.
#[test]
fn probes_reveal_different_entries_with_the_same_term() {
    let disk = MemoryDisk::default();
    let first_append = |number: u8| {
        let disk = MemoryDisk::default();
        let mut leader = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
        leader.receive(append((2..6).map(|index| proposed(index, number)).collect())).expect("accepted");
        run(&mut leader);
        for _ in 0..3 * ELECTION_TICKS {
            leader.tick();
        }
        for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
            run(&mut leader);
            leader.receive(Message { term: 3, ..message(kind) }).expect("accepted");
        }
        let is_append = |message: &Message| message.get_msg_type() == MessageType::MsgAppend;
        let mut sent = run(&mut leader).into_iter().find(is_append).expect("the first append");
        assert_eq!((sent.index, sent.log_term), (5, 2));
        (sent.from, sent.to) = (2, 1);
        sent
    };
    assert_eq!(contradicted(&mut follower(&disk), first_append(1)), None);
    assert_eq!(contradicted(&mut follower(&disk), first_append(2)), Some(5));
    // A leader of an earlier release sends no checksum.
    let without_checksum = Message { context: Bytes::new(), ..first_append(2) };
    assert_eq!(contradicted(&mut follower(&disk), without_checksum), None);
}
