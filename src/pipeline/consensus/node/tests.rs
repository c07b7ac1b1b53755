//! Tests a single node with hand-built messages. The tests check which messages it sends, and which data is durable
//! when it sends them.

mod checks;
mod elections;
mod lagging;
mod read_index;
mod resources;
mod responses;
mod standby;

use std::sync::Arc;

use prost::Message as _;
use raft::Storage;
use raft::eraftpb::EntryType;

use super::changes::{CATCH_UP_TIMEOUT_TICKS, SNAPSHOT_RETRY_TICKS};
use super::*;
use crate::base::ids::ClusterId;
use crate::pipeline::consensus::BEGINNING;
use crate::state::command::{Batch, Command, Kind, MemberChange};
use crate::storage::disk::{Fault, MemoryDisk};
use crate::storage::wal::{HardState, Owner, Wal, WalContent, WalOptions};
use crate::telemetry::metrics::Metrics;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

const ELECTION_TICKS: usize = 10;
const KEPT_BYTES: u64 = 5 * 4096;

fn open(disk: &MemoryDisk, options: WalOptions) -> (Wal, WalContent) {
    let owner = Owner { member: MemberId(1), cluster: ClusterId(2) };
    Wal::open(Arc::new(disk.clone()), owner, options).expect("opened")
}

/// Creates the node for member 1 in a cluster of `members`.
fn node_of(disk: &MemoryDisk, members: Membership, options: WalOptions) -> Node {
    let (mut wal, mut content) = open(disk, options);
    RaftLog::bootstrap(&mut wal).expect("begun");
    content.hard_state = HardState { term: BEGINNING.term.0, vote: 0, commit: BEGINNING.index.0 };
    let timers = Metrics::new(false).log_timers();
    let log = RaftLog::new(wal, content, BEGINNING, &members, timers).expect("valid log");
    let options = NodeOptions {
        id: MemberId(1),
        election_ticks: ELECTION_TICKS,
        heartbeat_ticks: 1,
        pre_vote: true,
        avoids_leading: false,
        applied: BEGINNING.index,
        members,
        seed: 1,
    };
    Node::new(log, &options).expect("valid options")
}

fn voters(count: u64) -> Vec<pb::Member> {
    (1..=count).map(|id| pb::Member { id, ..pb::Member::default() }).collect()
}

fn removal(id: u64) -> MemberChange {
    MemberChange { kind: Some(Change::Remove(id)), ..MemberChange::default() }
}

/// Builds a message from member 2 to member 1 in term 2.
fn message(kind: MessageType) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.term) = (2, 1, 2);
    message
}

fn entry(index: u64, bytes: usize) -> Entry {
    Entry { index, term: 2, data: vec![b'd'; bytes].into(), ..Entry::default() }
}

/// Builds an append whose `entries` directly follow [`BEGINNING`], the position at which a new cluster's log starts.
fn append(entries: Vec<Entry>) -> Message {
    let mut message = message(MessageType::MsgAppend);
    (message.index, message.log_term, message.commit) = (BEGINNING.index.0, BEGINNING.term.0, 1);
    message.set_entries(entries.into());
    message
}

/// Records each sent message, with the hard state that would survive a crash at the time of sending.
struct DurabilityRecorder<'a> {
    disk: &'a MemoryDisk,
    sent: Vec<(Message, HardState)>,
}

impl Network for DurabilityRecorder<'_> {
    fn send(&mut self, message: Message) {
        let after_crash = self.disk.copy();
        after_crash.crash(1);
        self.sent.push((message, open(&after_crash, WalOptions::default()).1.hard_state));
    }
}

/// A network that records the sent messages.
#[derive(Default)]
struct MessageRecorder(Vec<Message>);

impl Network for MessageRecorder {
    fn send(&mut self, message: Message) {
        self.0.push(message);
    }
}

fn run_with(node: &mut Node, network: &mut dyn Network) {
    while node.has_ready() {
        node.step(network).expect("no fault is armed");
    }
}

/// Steps the node until it is idle, and returns the messages that it sent.
fn run(node: &mut Node) -> Vec<Message> {
    let mut recorder = MessageRecorder::default();
    run_with(node, &mut recorder);
    recorder.0
}

/// Steps the node until it is idle. Returns each sent message, with the hard state that was durable when it was sent.
fn run_on(disk: &MemoryDisk, node: &mut Node) -> Vec<(Message, HardState)> {
    let mut recorder = DurabilityRecorder { disk, sent: Vec::new() };
    run_with(node, &mut recorder);
    recorder.sent
}

fn become_leader(node: &mut Node) {
    for _ in 0..3 * ELECTION_TICKS {
        node.tick();
    }
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        run(node);
        node.receive(message(kind)).expect("accepted");
    }
    assert!(node.is_leader());
    run(node);
}

fn proposal(command: Vec<u8>) -> Proposal {
    let reply_queue = crate::base::reply_queue::ReplyQueue::current();
    Proposal {
        command: command.into(),
        allowed_when_full: false,
        reply: tokio::sync::oneshot::channel().0,
        reply_queue,
    }
}

/// Raft returns at most 16 MiB of committed entries per `Ready`. This test puts the membership change beyond the first
/// such page.
#[test]
fn a_membership_change_is_durable_before_it_is_announced() {
    const BEFORE: u64 = 18;
    const VALUE_BYTES: usize = 1 << 20;
    let (disk, change) = (MemoryDisk::default(), BEFORE + 2);
    let mut follower = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
    let mut entries: Vec<_> = (2..change).map(|index| entry(index, VALUE_BYTES)).collect();
    let commands = vec![Kind::MemberChange(removal(3)).into()];
    let batch = Batch { proposer: 2, sequence: 1, commands }.encode_to_vec();
    entries.push(Entry { index: change, term: 2, context: batch.into(), ..Entry::default() });
    entries[usize::try_from(BEFORE).expect("few")].entry_type = EntryType::EntryConfChangeV2;
    follower.receive(append(entries)).expect("accepted");
    run(&mut follower);
    let mut heartbeat = message(MessageType::MsgHeartbeat);
    heartbeat.commit = change;
    follower.receive(heartbeat).expect("accepted");
    let sent = run_on(&disk, &mut follower);
    let of_change = |(message, _): &&(Message, HardState)| message.commit >= change;
    assert!(sent.iter().any(|sent| of_change(&sent)), "it announces the commit");
    assert!(sent.iter().filter(of_change).all(|(_, durable)| durable.commit >= change), "{sent:?}");
    assert!(follower.members().is_removed(MemberId(3)));

    let (disk, change) = (MemoryDisk::default(), BEFORE + 3);
    let mut leader = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
    become_leader(&mut leader);
    leader.propose((0..BEFORE).map(|_| proposal(vec![b'c'; VALUE_BYTES])));
    leader.propose_change(proposal(Command::from(Kind::MemberChange(removal(3))).encode_to_vec()));
    leader.start_queued();
    run(&mut leader);
    let mut acknowledgement = message(MessageType::MsgAppendResponse);
    acknowledgement.index = change;
    leader.receive(acknowledgement).expect("accepted");
    let sent = run_on(&disk, &mut leader);
    assert!(sent.iter().any(|sent| of_change(&sent)), "it announces the commit");
    assert!(sent.iter().filter(of_change).all(|(_, durable)| durable.commit >= change), "{sent:?}");
    assert!(leader.members().is_removed(MemberId(3)));
}

/// A sole voter elects itself without any messages, and then sends messages of the new term to its learners.
#[test]
fn a_new_term_is_durable_before_it_is_announced() {
    let disk = MemoryDisk::default();
    let mut members = voters(2);
    members[1].is_learner = true;
    let mut node = node_of(&disk, Membership::new(members), WalOptions::default());
    node.campaign_if_alone().expect("campaigned");
    let sent = run_on(&disk, &mut node);
    assert!(node.is_leader() && sent.iter().any(|(message, _)| message.term == 2), "{sent:?}");
    assert!(sent.iter().all(|(message, durable)| durable.term >= message.term), "{sent:?}");
}

/// A member that forgot its vote in a crash could vote for another candidate in the same term.
#[test]
fn a_vote_is_durable_before_it_is_sent() {
    let disk = MemoryDisk::default();
    let mut node = node_of(&disk, Membership::new(voters(3)), WalOptions::default());
    let mut request = message(MessageType::MsgRequestVote);
    (request.index, request.log_term) = (BEGINNING.index.0, BEGINNING.term.0);
    node.receive(request).expect("accepted");
    let sent = run_on(&disk, &mut node);
    let [(response, durable)] = sent.as_slice() else {
        panic!("not one response: {sent:?}");
    };
    assert_eq!((response.get_msg_type(), response.reject), (MessageType::MsgRequestVoteResponse, false));
    assert_eq!((durable.term, durable.vote), (2, 2));
}

#[test]
fn messages_of_removed_members_are_ignored() {
    let disk = MemoryDisk::default();
    let mut members = Membership::new(voters(3));
    members.apply(&removal(3)).expect("allowed");
    let mut node = node_of(&disk, members, WalOptions::default());
    let mut heartbeat = message(MessageType::MsgHeartbeat);
    node.receive(heartbeat.clone()).expect("accepted");
    (heartbeat.from, heartbeat.term) = (3, 9);
    node.receive(heartbeat).expect("dropped");
    assert_eq!((node.leader(), node.term()), (MemberId(2), Term(2)));
}

/// A member responds to known, stale or out-of-order appends even when its disk is full. The leader can then continue
/// with entries that other members have.
#[test]
fn entries_that_raft_does_not_append_need_no_space() {
    let disk = MemoryDisk::default();
    let mut node = node_of(&disk, Membership::new(voters(3)), WalOptions { segment_bytes: 4096 });
    let entries: Vec<_> = (2..6).map(|index| entry(index, 3000)).collect();
    node.receive(append(entries.clone())).expect("accepted");
    run(&mut node);
    let known = append(entries.clone());
    let mut stale = append(vec![entry(6, 30_000)]);
    (stale.term, stale.index, stale.log_term) = (1, 5, 2);
    let mut after_a_gap = append(vec![entry(9, 30_000)]);
    (after_a_gap.index, after_a_gap.log_term) = (8, 2);
    disk.fail_at(0, Fault::Full);
    for message in [known, stale, after_a_gap] {
        node.receive(message).expect("handled");
        assert_eq!(disk.failed_call(), None);
    }
    let mut new = append(vec![entry(6, 30_000)]);
    (new.index, new.log_term) = (5, 2);
    node.receive(new).expect("dropped, since the disk is full");
    assert!(disk.failed_call().is_some());
    disk.restart();
    let sent = run(&mut node);
    let responses: Vec<_> = sent.iter().map(|message| (message.index, message.reject)).collect();
    assert!(responses.contains(&(5, false)), "{responses:?}");
    assert_eq!(node.log().last_index().expect("known"), 5);
}

fn read_request(from: u64, term: u64) -> Message {
    let mut read_request = Message::default();
    read_request.set_msg_type(MessageType::MsgReadIndex);
    (read_request.from, read_request.to, read_request.log_term) = (from, 1, term);
    read_request.set_entries(vec![Entry { data: Bytes::from_static(&[7; 24]), ..Entry::default() }].into());
    read_request
}

/// Steps the node until it is idle. Returns the messages other than heartbeats, and the number of heartbeats.
fn sent(node: &mut Node) -> (Vec<Message>, usize) {
    let is_heartbeat = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeat;
    let (heartbeats, others): (Vec<_>, Vec<_>) = run(node).into_iter().partition(is_heartbeat);
    (others, heartbeats.len())
}

/// The leader of a cluster with `count` voters. It has committed the first entry of its term.
fn leader_of(disk: &MemoryDisk, count: u64) -> Node {
    let mut node = node_of(disk, Membership::new(voters(count)), WalOptions { segment_bytes: 4096 });
    for _ in 0..3 * ELECTION_TICKS {
        node.tick();
    }
    for kind in [
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgAppendResponse,
    ] {
        run(&mut node);
        for from in 2..=count {
            let mut response = message(kind);
            (response.from, response.index) =
                (from, if kind == MessageType::MsgAppendResponse { 2 } else { 0 });
            node.receive(response).expect("accepted");
        }
    }
    run(&mut node);
    assert!(node.is_leader() && node.raw.raft.commit_to_current_term());
    node
}

/// A leader whose log no longer has the next entry of member 3, which needs a snapshot. Member 2 has all entries.
fn leader_with_a_snapshot_request(disk: &MemoryDisk) -> Node {
    let mut leader = leader_of(disk, 3);
    leader.keep_log(KeptLogLimit::for_snapshots(KEPT_BYTES));
    (3..9).for_each(|index| commit_another(&mut leader, index));
    leader.cut_log(LogIndex(8), LogIndex(8), 0).expect("cut");
    let mut response = message(MessageType::MsgAppendResponse);
    (response.from, response.index, response.reject, response.reject_hint) = (3, 8, true, 1);
    leader.receive(response).expect("accepted");
    run(&mut leader);
    assert_eq!(leader.take_snapshot_request(), Some(MemberId(3)));
    leader
}

/// Creates a leader that has offered a snapshot at entry 8 to member 3, whose next entry is no longer in the log.
fn leader_with_a_snapshot(disk: &MemoryDisk) -> Node {
    let mut leader = leader_with_a_snapshot_request(disk);
    offer_snapshot(&mut leader);
    leader
}

fn offer_snapshot(leader: &mut Node) {
    let position = LogPosition { index: LogIndex(8), term: Term(2) };
    leader.offer_snapshot(MemberId(3), position, &Membership::new(voters(3)));
}

fn commit_another(leader: &mut Node, index: u64) {
    leader.propose([proposal(vec![b'c'; 100])]);
    run(leader);
    acknowledge(leader, 2, index);
}

/// Delivers a response in which `member` acknowledges the log through `index`.
fn acknowledge(leader: &mut Node, member: u64, index: u64) {
    let mut response = message(MessageType::MsgAppendResponse);
    (response.from, response.index) = (member, index);
    leader.receive(response).expect("accepted");
    run(leader);
}

/// The leader sends an offered snapshot without waiting for the next heartbeat.
#[test]
fn a_ready_snapshot_is_sent_at_once() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_a_snapshot(&disk);
    let (sent, _) = sent(&mut leader);
    let [snapshot] = sent.as_slice() else { panic!("not one message: {sent:?}") };
    assert_eq!((snapshot.get_msg_type(), snapshot.to), (MessageType::MsgSnapshot, 3));
}

/// Regression test: entries were retained only until the snapshot had arrived. If clients wrote faster than the member
/// caught up, it needed one snapshot after another.
#[test]
fn entries_are_kept_until_the_member_has_caught_up() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_a_snapshot(&disk);
    run(&mut leader);
    let first_kept = |leader: &mut Node, through| {
        leader.cut_log(LogIndex(through), LogIndex(through), 2).expect("cut");
        leader.log().first_index().expect("known")
    };
    (9..15).for_each(|index| commit_another(&mut leader, index));
    assert_eq!(first_kept(&mut leader, 14), 9, "during the transfer");
    leader.snapshot_sent(MemberId(3), true);
    assert_eq!(first_kept(&mut leader, 14), 9, "after the transfer");
    for (member_has, kept_from) in [(8, 9), (10, 11), (12, 13)] {
        acknowledge(&mut leader, 3, member_has);
        assert_eq!(first_kept(&mut leader, 14), kept_from);
    }
    assert!(leader.catching_up.is_empty(), "it has caught up");
}

#[test]
fn entries_are_not_kept_for_a_member_without_progress() {
    for ticks in [CATCH_UP_TIMEOUT_TICKS - 1, CATCH_UP_TIMEOUT_TICKS] {
        let disk = MemoryDisk::default();
        let mut leader = leader_with_a_snapshot(&disk);
        run(&mut leader);
        (9..15).for_each(|index| commit_another(&mut leader, index));
        leader.snapshot_sent(MemberId(3), true);
        leader.ticks += ticks;
        leader.cut_log(LogIndex(14), LogIndex(14), 2).expect("cut");
        let kept_from = if ticks < CATCH_UP_TIMEOUT_TICKS { 9 } else { 13 };
        assert_eq!(leader.log().first_index().expect("known"), kept_from);
    }
}

/// Regression test: entries were retained until the snapshot was sent, but raft never sends one to an inactive member.
#[test]
fn entries_are_not_kept_for_an_inactive_member() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_a_snapshot_request(&disk);
    for _ in 0..3 * ELECTION_TICKS {
        leader.tick();
        acknowledge(&mut leader, 2, 8);
    }
    offer_snapshot(&mut leader);
    let (sent, _) = sent(&mut leader);
    assert!(sent.is_empty(), "a message was sent: {sent:?}");
    (9..15).for_each(|index| commit_another(&mut leader, index));
    for (ticks, kept_from) in [(CATCH_UP_TIMEOUT_TICKS - 1, 9), (1, 13)] {
        leader.ticks += ticks;
        leader.cut_log(LogIndex(14), LogIndex(14), 2).expect("cut");
        assert_eq!(leader.log().first_index().expect("known"), kept_from);
    }
}

/// Regression test: the log kept growing for a member that needed another snapshot anyway.
#[test]
fn entries_kept_for_a_member_are_bounded() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_a_snapshot(&disk);
    run(&mut leader);
    let mut peak = 0;
    for last in 9..1000 {
        commit_another(&mut leader, last);
        leader.cut_log(LogIndex(last), LogIndex(last), 0).expect("cut");
        peak = peak.max(leader.log().kept_bytes());
    }
    assert_eq!(peak, 4 * KEPT_BYTES);
    assert_eq!((leader.log().bytes(), leader.log().kept_bytes(), leader.catching_up.len()), (0, 0, 0));
}

/// Regression test: a member that could not accept a snapshot, because its disk was full, was sent another one after
/// each heartbeat.
#[test]
fn the_next_snapshot_waits_after_a_failed_transfer() {
    let disk = MemoryDisk::default();
    let mut leader = leader_with_a_snapshot(&disk);
    run(&mut leader);
    let pause_after_failure = |leader: &mut Node| {
        leader.snapshot_sent(MemberId(3), false);
        (1..1000).find(|_| {
            leader.tick();
            // Raft asks for a snapshot whenever it has a message for the member.
            acknowledge(leader, 2, 8);
            let mut response = message(MessageType::MsgHeartbeatResponse);
            response.from = 3;
            leader.receive(response).expect("accepted");
            run(leader);
            leader.take_snapshot_request().is_some()
        })
    };
    for factor in [1, 2, 4, 8, 16, 30, 30] {
        assert_eq!(pause_after_failure(&mut leader), Some(factor * SNAPSHOT_RETRY_TICKS));
    }
    leader.reachable(MemberId(3));
    assert_eq!(pause_after_failure(&mut leader), Some(SNAPSHOT_RETRY_TICKS));
}

/// Regression test: a leader reserved WAL space in each iteration, even without proposals. Once the total exceeded a
/// segment, each iteration preallocated another segment, until the next write or a full disk.
#[test]
fn a_leader_without_proposals_reserves_no_space() {
    let mut leader = leader_of(&MemoryDisk::default(), 3);
    leader.propose([]);
    assert_eq!(leader.log().reserved_bytes(), 0);
}
