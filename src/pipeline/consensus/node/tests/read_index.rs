//! Linearizable reads in a cluster of several members.

use super::*;

#[test]
fn sender_and_leader_can_be_a_quorum() {
    let disk = MemoryDisk::default();
    let mut leader = leader_of(&disk, 3);
    leader.receive(read_request(3, 2)).expect("accepted");
    let (sent, heartbeats) = sent(&mut leader);
    let [response] = sent.as_slice() else { panic!("not one response: {sent:?}") };
    assert_eq!((response.get_msg_type(), response.to), (MessageType::MsgReadIndexResp, 3));
    assert_eq!((response.index, response.term, heartbeats), (2, 2, 0));
    assert_eq!(response.entries[0].data, [7; 24].as_slice());
}

/// A ReadIndex request from another term does not confirm this leader, because its sender may have followed a different
/// one.
#[test]
fn a_request_from_another_term_needs_a_round() {
    let disk = MemoryDisk::default();
    let mut leader = leader_of(&disk, 3);
    for term in [0, 1, 3] {
        leader.receive(read_request(3, term)).expect("accepted");
    }
    leader.start_queued();
    assert_eq!(sent(&mut leader), (Vec::new(), 1));
}

/// A leader's ReadIndex round first contacts only enough voters for a quorum, and contacts all voters if those do not
/// respond.
#[test]
fn the_most_recently_active_voters_are_contacted_first() {
    for (voters, first_contacted) in [(3, vec![2]), (5, vec![2, 5])] {
        let disk = MemoryDisk::default();
        let mut leader = leader_of(&disk, voters);
        leader.receive(read_request(3, 1)).expect("accepted");
        for from in [5, 2] {
            let mut response = message(MessageType::MsgHeartbeatResponse);
            response.from = from;
            leader.receive(response).expect("accepted");
        }
        leader.start_queued();
        assert!(leader.partial_round().is_some());
        let contacted = |leader: &mut Node| {
            let mut contacted: Vec<_> = run(leader).iter().map(|heartbeat| heartbeat.to).collect();
            contacted.sort_unstable();
            contacted
        };
        assert_eq!(contacted(&mut leader), first_contacted);
        leader.ask_all();
        assert_eq!(leader.partial_round(), None);
        assert_eq!(contacted(&mut leader), Vec::from_iter(2..=voters));
    }
}

#[test]
fn a_leader_round_serves_all_earlier_requests() {
    let disk = MemoryDisk::default();
    let mut leader = leader_of(&disk, 5);
    leader.receive(read_request(3, 2)).expect("accepted");
    leader.receive(read_request(4, 2)).expect("accepted");
    leader.start_queued();
    let context = leader.raw.raft.msgs.last().map(|heartbeat| heartbeat.context.clone());
    assert_eq!(sent(&mut leader), (Vec::new(), 2));
    leader.receive(read_request(5, 2)).expect("accepted");
    for from in [3, 4] {
        let mut response = message(MessageType::MsgHeartbeatResponse);
        (response.from, response.context) = (from, context.clone().expect("a heartbeat"));
        leader.receive(response).expect("accepted");
    }
    let (sent, _) = sent(&mut leader);
    let responses: Vec<_> = sent.iter().map(|response| (response.get_msg_type(), response.to)).collect();
    assert_eq!(responses, [3, 4].map(|to| (MessageType::MsgReadIndexResp, to)));
}

#[test]
fn a_read_request_has_its_term() {
    let disk = MemoryDisk::default();
    let mut follower = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
    follower.receive(message(MessageType::MsgHeartbeat)).expect("accepted");
    run(&mut follower);
    let (reply, _receiver) = tokio::sync::oneshot::channel();
    follower.read(crate::pipeline::consensus::ReadReply {
        reply,
        reply_queue: crate::base::reply_queue::ReplyQueue::current(),
    });
    follower.start_queued();
    let (sent, _) = sent(&mut follower);
    let [request] = sent.as_slice() else { panic!("not one request: {sent:?}") };
    assert_eq!((request.get_msg_type(), request.to), (MessageType::MsgReadIndex, 2));
    assert_eq!((request.log_term, request.term), (2, 0));
}

/// A starting member may receive a heartbeat before its own link to the leader is connected.
#[test]
fn a_read_request_is_repeated_when_the_link_to_the_leader_connects() {
    let disk = MemoryDisk::default();
    let mut follower = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
    follower.receive(message(MessageType::MsgHeartbeat)).expect("accepted");
    let (reply, _receiver) = tokio::sync::oneshot::channel();
    let reply_queue = crate::base::reply_queue::ReplyQueue::current();
    follower.read(crate::pipeline::consensus::ReadReply { reply, reply_queue });
    let sends_request = |follower: &mut Node| {
        follower.start_queued();
        run(follower).iter().any(|message| message.get_msg_type() == MessageType::MsgReadIndex)
    };
    assert!(sends_request(&mut follower));
    follower.reachable(MemberId(3));
    assert!(!sends_request(&mut follower), "that peer is not the leader");
    follower.reachable(MemberId(2));
    assert!(sends_request(&mut follower));
}
