//! Tests a standby (a permanent learner) whose leader has, or appears to have, fewer committed entries than the
//! standby.

use super::super::disputes::DISPUTE_TIMEOUTS;
use super::*;
use crate::base::reply_queue::ReplyQueue;
use crate::pipeline::consensus::ReadReply;

const COMMITTED: u64 = 9;
const TIMEOUT_TICKS: usize = DISPUTE_TIMEOUTS * ELECTION_TICKS;

/// Creates a member with `--standby` that has received and committed entries of term 2 from voter 2.
fn standby_node(is_learner: bool) -> Node {
    let mut members = voters(2);
    members[0].is_learner = is_learner;
    let mut node = node_of(&MemoryDisk::default(), Membership::new(members), WalOptions::default());
    node.enable_standby_checks();
    let entries = (2..=COMMITTED).map(|index| entry(index, 0)).collect();
    node.receive(Message { commit: COMMITTED, ..append(entries) }).expect("accepted");
    run(&mut node);
    node
}

/// An append of term 3 that follows entry 4.
fn probe(commit: u64) -> Message {
    Message { term: 3, index: 4, log_term: 2, commit, ..append(Vec::new()) }
}

fn acknowledged(node: &mut Node, message: Message) -> Vec<u64> {
    node.receive(message).expect("the member keeps running");
    run(node).iter().map(|response| response.index).collect()
}

/// Lets one tick pass under the leader of `term`, with a waiting reader. Returns the ReadIndex request, if one is due.
fn request_read(node: &mut Node, term: u64) -> Option<Message> {
    node.tick();
    node.receive(Message { term, ..message(MessageType::MsgHeartbeat) }).expect("accepted");
    node.read(ReadReply { reply: tokio::sync::oneshot::channel().0, reply_queue: ReplyQueue::current() });
    node.start_queued();
    run(node).into_iter().find(|sent| sent.get_msg_type() == MessageType::MsgReadIndex)
}

/// Responds to a ReadIndex request with `index`, and returns whether that completes the round.
fn respond(node: &mut Node, request: Message, index: u64) -> bool {
    let (term, entries) = (node.term().0, request.entries);
    node.receive(Message { term, index, entries, ..message(MessageType::MsgReadIndexResp) })
        .expect("accepted");
    !node.take_granted().is_empty()
}

/// Runs `ticks` ticks, responding to each ReadIndex request with `index`. Returns whether any round completed.
fn respond_for(node: &mut Node, ticks: usize, term: u64, index: u64) -> bool {
    (0..ticks)
        .filter(|_| request_read(node, term).is_some_and(|request| respond(node, request, index)))
        .count()
        > 0
}

#[test]
fn a_standby_acknowledges_only_entries_that_the_leader_has() {
    assert_eq!(acknowledged(&mut standby_node(true), probe(4)), [0; 0]);
    assert_eq!(acknowledged(&mut standby_node(true), probe(COMMITTED)), [COMMITTED]);
    // A new leader may not know the commit index yet.
    assert_eq!(acknowledged(&mut standby_node(true), Message { index: COMMITTED, ..probe(4) }), [COMMITTED]);
    assert_eq!(acknowledged(&mut standby_node(false), probe(4)), [COMMITTED]);
}

#[test]
fn a_standby_reports_divergence_if_the_read_index_stays_low() {
    let mut node = standby_node(true);
    assert!(!respond_for(&mut node, TIMEOUT_TICKS, 3, COMMITTED - 1));
    assert_eq!(node.standby_conflict(), None);
    assert!(!respond_for(&mut node, ELECTION_TICKS, 3, COMMITTED - 1));
    assert!(node.standby_conflict().is_some_and(|text| text.contains("only entry 8")));
    assert_eq!(acknowledged(&mut node, probe(COMMITTED)), [0; 0]);
}

#[test]
fn a_sufficient_read_index_or_another_leader_restarts_the_wait() {
    let mut node = standby_node(true);
    assert!(!respond_for(&mut node, TIMEOUT_TICKS, 3, COMMITTED - 1));
    assert!(!respond_for(&mut node, TIMEOUT_TICKS - ELECTION_TICKS, 4, COMMITTED - 1));
    assert!(respond_for(&mut node, ELECTION_TICKS, 4, COMMITTED));
    assert!(!respond_for(&mut node, TIMEOUT_TICKS, 4, COMMITTED - 1));
    assert_eq!(node.standby_conflict(), None);
}

#[test]
fn a_late_read_index_is_compared_with_the_start_of_its_round() {
    let mut node = standby_node(true);
    let (request, next) = (request_read(&mut node, 2).expect("a round begins"), COMMITTED + 1);
    let append = Message { index: COMMITTED, log_term: 2, commit: next, ..append(vec![entry(next, 0)]) };
    assert_eq!(acknowledged(&mut node, append), [next]);
    assert!(respond(&mut node, request, COMMITTED));
}

#[test]
fn a_standby_keeps_running_beside_a_leader_with_another_history() {
    let (mut node, other_history) = (standby_node(true), Message { log_term: 3, ..probe(COMMITTED) });
    assert_eq!(acknowledged(&mut node, other_history.clone()), [0; 0]);
    assert_eq!(node.standby_conflict(), None);
    (0..TIMEOUT_TICKS).for_each(|_| node.tick());
    assert_eq!(acknowledged(&mut node, other_history), [0; 0]);
    assert!(node.standby_conflict().is_some_and(|text| text.contains("entry 4 differs")));
}
