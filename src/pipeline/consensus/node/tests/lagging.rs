//! Tests that a lagging member catches up from retained WAL segments.

use super::*;

const LAST: u64 = 100;

/// A leader that has no entry in memory. Member 3 has the log through entry 2.
fn leader_with_an_absent_member(disk: &MemoryDisk, limit: KeptLogLimit) -> Node {
    let mut leader = leader_of(disk, 3);
    leader.keep_log(limit);
    leader.unreachable(MemberId(3));
    for last in 3..=LAST {
        commit_another(&mut leader, last);
        leader.cut_log(LogIndex(last), LogIndex(last), 0).expect("cut");
    }
    assert_eq!(leader.log().bytes(), 0);
    leader
}

/// Delivers a heartbeat response from member 3. Returns the messages that the leader sends immediately.
fn reconnect(leader: &mut Node) -> Vec<Message> {
    let mut response = message(MessageType::MsgHeartbeatResponse);
    response.from = 3;
    leader.receive(response).expect("accepted");
    run(leader)
}

#[test]
fn an_absent_member_needs_no_snapshot() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_an_absent_member(&disk, KeptLogLimit::for_all(u64::MAX));
    assert!(leader.log().kept_bytes() > 0);
    assert_eq!(reconnect(&mut leader), [], "raft does not read the disk");
    let mut matched = 2;
    while let Some(read) = leader.take_log_read() {
        assert!(leader.take_log_read().is_none(), "one read runs at a time");
        leader.finish_log_read(Some(read.run()));
        for append in run(&mut leader) {
            assert_eq!((append.to, append.index, append.log_term), (3, matched, 2));
            matched += append.entries.len() as u64;
            acknowledge(&mut leader, 3, matched);
        }
    }
    assert_eq!((matched, leader.take_snapshot_request()), (LAST, None));
    (0..2).for_each(|_| leader.cut_log(LogIndex(LAST), LogIndex(LAST), 0).expect("cut"));
    assert_eq!(leader.log().kept_bytes(), 0, "members in sync need nothing");
}

#[test]
fn entries_are_committed_during_a_read() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_an_absent_member(&disk, KeptLogLimit::for_all(u64::MAX));
    reconnect(&mut leader);
    let _unfinished = leader.take_log_read().expect("member 3 lags");
    commit_another(&mut leader, LAST + 1);
    assert_eq!(leader.committed().index.0, LAST + 1);
}

#[test]
fn a_member_beyond_the_limit_gets_a_snapshot() {
    for limit in [KeptLogLimit::for_all(4096), KeptLogLimit::for_snapshots(u64::MAX)] {
        let disk = MemoryDisk::default();
        let mut leader = leader_with_an_absent_member(&disk, limit);
        reconnect(&mut leader);
        assert_eq!((leader.take_snapshot_request(), leader.log().kept_bytes()), (Some(MemberId(3)), 0));
    }
}

#[test]
fn a_damaged_segment_causes_a_snapshot() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_an_absent_member(&disk, KeptLogLimit::for_all(u64::MAX));
    disk.flip("0000000000000001-0000000000000002.kept", 1000, 0);
    reconnect(&mut leader);
    let read = leader.take_log_read().expect("member 3 lags");
    leader.finish_log_read(Some(read.run()));
    assert_eq!(leader.take_snapshot_request(), Some(MemberId(3)));
}

#[test]
fn followers_retain_the_entries_that_the_leader_specifies() {
    let mut leader = leader_with_an_absent_member(&MemoryDisk::default(), KeptLogLimit::for_all(u64::MAX));
    leader.tick();
    let is_heartbeat = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeat;
    let needed = run(&mut leader).into_iter().find(is_heartbeat).expect("a tick sends heartbeats").index;
    assert_eq!(needed, 2);

    // A leader of an earlier release sends 0 as the oldest needed index, so the follower retains nothing.
    for (needed, first_kept) in [(needed, 3), (0, LAST + 1)] {
        let options = WalOptions { segment_bytes: 4096 };
        let mut follower = node_of(&MemoryDisk::default(), Membership::new(voters(3)), options);
        follower.keep_log(KeptLogLimit::for_all(u64::MAX));
        follower.receive(append((2..=LAST).map(|index| entry(index, 100)).collect())).expect("accepted");
        let mut heartbeat = message(MessageType::MsgHeartbeat);
        (heartbeat.index, heartbeat.commit) = (needed, LAST);
        follower.receive(heartbeat).expect("accepted");
        run(&mut follower);
        follower.cut_log(LogIndex(LAST), LogIndex(LAST), 0).expect("cut");
        assert_eq!(follower.log().first_index().expect("known"), first_kept);
    }
}

#[test]
fn a_new_leader_knows_which_members_need_a_snapshot() {
    for (max_bytes, keeps) in [(4096, false), (u64::MAX, true)] {
        let mut leader =
            leader_with_an_absent_member(&MemoryDisk::default(), KeptLogLimit::for_all(max_bytes));
        leader.tick();
        let is_heartbeat = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeat;
        let mut heartbeat = run(&mut leader).into_iter().find(is_heartbeat).expect("a tick sends heartbeats");
        (heartbeat.from, heartbeat.to, heartbeat.term, heartbeat.commit) = (2, 1, 1, 1);

        let options = WalOptions { segment_bytes: 4096 };
        let mut next = node_of(&MemoryDisk::default(), Membership::new(voters(3)), options);
        next.keep_log(KeptLogLimit::for_all(u64::MAX));
        next.receive(heartbeat).expect("accepted");
        become_leader(&mut next);
        for last in 3..=LAST {
            commit_another(&mut next, last);
            next.cut_log(LogIndex(last), LogIndex(last), 0).expect("cut");
        }
        assert_eq!(next.log().kept_bytes() > 0, keeps);
    }
}
