//! Tests the event loop's queue limits, for both local clients and peers, and its time-dependent decisions.

mod health;
mod manual;

use prost::Message as _;
use raft::Storage as _;
use raft::eraftpb::Entry;
use tokio::task::yield_now;

use super::super::timer::Timer;
use super::driver::BURST_EVENTS;
use super::*;
use crate::base::ids::{ClusterId, Term};
use crate::base::inbox::WaitResult;
use crate::base::reply_queue::ReplyQueue;
use crate::pipeline::consensus::{BEGINNING, ConsensusError, MessageType, NodeOptions, RaftLog};
use crate::state::command::{Command, Kind, MemberChange};
use crate::storage::disk::{Disk, MemoryDisk};
use crate::storage::wal::{Owner, Wal, WalOptions};
use crate::telemetry::metrics::Metrics;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

/// A transport that drops all messages, so peers never respond.
struct NoTransport;

impl Network for NoTransport {
    fn send(&mut self, _message: Message) {}
}

impl Transport for NoTransport {
    fn set_members(&mut self, _members: &Membership) {}

    fn stopped_leading(&mut self) {}
}

/// Creates an idle loop for member 1 in a cluster of `voters` voters.
fn loop_of(voters: u64) -> (Loop, LoopParts) {
    loop_on(Arc::default(), WalOptions { segment_bytes: 4096 }, voters)
}

fn loop_on(disk: Arc<MemoryDisk>, options: WalOptions, voters: u64) -> (Loop, LoopParts) {
    let members = (1..=voters).map(|id| pb::Member { id, ..pb::Member::default() });
    idle_loop(disk, options, &Membership::new(members.collect()), &Metrics::new(false))
}

/// Creates an idle loop for member 1 in a cluster of `members`. Also used by the tests of other modules.
pub(crate) fn idle_loop(
    disk: Arc<MemoryDisk>,
    options: WalOptions,
    members: &Membership,
    metrics: &Metrics,
) -> (Loop, LoopParts) {
    loop_with_id(MemberId(1), disk, options, members, metrics)
}

fn loop_with_id(
    id: MemberId,
    disk: Arc<MemoryDisk>,
    options: WalOptions,
    members: &Membership,
    metrics: &Metrics,
) -> (Loop, LoopParts) {
    let owner = Owner { member: id, cluster: ClusterId(2) };
    let (mut wal, _) = Wal::open(disk.clone(), owner, options).expect("opened");
    RaftLog::bootstrap(&mut wal).expect("begun");
    drop(wal);
    let (wal, content) = Wal::open(disk, owner, options).expect("opened");
    let log = RaftLog::new(wal, content, BEGINNING, members, metrics.log_timers()).expect("valid log");
    let options = NodeOptions {
        id,
        election_ticks: 10,
        heartbeat_ticks: 1,
        pre_vote: true,
        avoids_leading: false,
        applied: BEGINNING.index,
        members: members.clone(),
        seed: id.0,
    };
    let node = Node::new(log, &options).expect("valid options");
    let options = LoopOptions {
        tick: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        catch_up_entries: 10,
        max_request_bytes: 2 << 20,
        request_timeout: Duration::from_secs(7),
        skip_first_timeout: false,
    };
    Loop::new(node, options, metrics.request_seconds.clone(), |_| Box::new(NoTransport))
}

fn forwarded_proposal() -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgPropose);
    (message.from, message.to) = (2, 1);
    message.set_entries(vec![Entry { data: vec![0; 10].into(), ..Entry::default() }].into());
    message
}

#[test]
fn a_full_disk_refuses_proposals_of_other_members() {
    let (mut consensus, _parts) = loop_of(1);
    consensus.node.campaign_if_alone().expect("campaigned");
    consensus.step_until_idle().expect("it leads");
    let mut appended = |full| {
        consensus.progress.set_disk_full(full);
        consensus.handle_messages(vec![forwarded_proposal()]).expect("handled");
        consensus.step_until_idle().expect("stepped");
        consensus.progress.status().committed.index.0
    };
    let before = appended(false);
    assert_eq!(appended(true), before);
    assert_eq!(appended(false), before + 1);
}

#[test]
fn queued_messages_are_bounded_by_their_bytes() {
    let (mut consensus, parts) = loop_of(3);
    for _ in 0..10 {
        parts.handle.receive(vec![forwarded_proposal()], 32 << 20);
    }
    consensus.events.take_now(&mut consensus.dequeued);
    assert_eq!(consensus.dequeued.len(), 4);
    while !consensus.dequeued.is_empty() {
        consensus.handle_events().expect("handled");
    }
    assert!(consensus.progress.queued_messages.add(1, 1), "the queue is empty");
}

#[tokio::test]
async fn queued_proposals_are_bounded_by_their_bytes() {
    let (mut consensus, parts) = loop_of(1);
    consensus.node.campaign_if_alone().expect("campaigned");
    consensus.step_until_idle().expect("it leads");
    let put = pb::PutRequest { key: "a".into(), value: vec![0; 1 << 20].into(), ..pb::PutRequest::default() };
    let put = Command::from(Kind::Put(put));
    for _ in 0..2 {
        let submitted: Vec<_> = (0..300).map(|_| parts.handle.submit(&put)).collect();
        let refused = submitted.iter().filter(|submitted| submitted.is_err()).count();
        assert_eq!(refused, 300 - 255, "each is slightly larger than 1 MiB");
        let mut timer = Timer::new(Instant::now());
        while consensus.wait_for_events(Instant::now(), &mut timer).await == WaitResult::Items {
            consensus.handle_events().expect("handled");
            consensus.step_until_idle().expect("stepped");
        }
        apply_all(&mut consensus);
    }
}

/// Regression test: until the next tick, raft treated an applied membership change as pending, and dropped the next
/// change.
#[test]
fn a_change_from_etcd_can_directly_follow_an_applied_one() {
    let (mut consensus, _parts) = loop_of(1);
    consensus.node.campaign_if_alone().expect("campaigned");
    consensus.step_until_idle().expect("it leads");
    apply_all(&mut consensus);
    let change = |kind| Kind::MemberChange(MemberChange { kind: Some(kind), ..MemberChange::default() });
    consensus.node.propose_change(proposal_of(change(Change::Mixed("3.5.0".to_owned()))));
    consensus.step_until_idle().expect("stepped");
    consensus.progress.set_applied(consensus.progress.status().committed);

    let peer_ur_ls = vec!["http://learner:2380".to_owned()];
    let learner = pb::Member { id: 8, is_learner: true, peer_ur_ls, ..pb::Member::default() };
    let entry = crate::state::command::etcd::encode_entry(change(Change::Add(learner)).into(), 1);
    let mut proposal = forwarded_proposal();
    proposal.entries[0].data = entry.expect("etcd has such entries");
    consensus.handle_messages(vec![proposal]).expect("handled");
    consensus.step_until_idle().expect("stepped");
    assert!(consensus.node.members().contains(MemberId(8)));
}

fn apply_all(consensus: &mut Loop) {
    consensus.progress.set_applied(consensus.progress.status().committed);
    consensus.step_until_idle().expect("stepped");
}

#[tokio::test(start_paused = true)]
async fn only_essential_proposals_pass_while_apply_is_behind() {
    let (mut consensus, parts) = loop_of(1);
    consensus.node.campaign_if_alone().expect("campaigned");
    consensus.step_until_idle().expect("it leads");
    let put = |bytes| Kind::Put(pb::PutRequest { value: vec![0; bytes].into(), ..Default::default() });
    for _ in 0..65 {
        consensus.node.propose([proposal_of(put(1 << 20))]);
        consensus.step_until_idle().expect("stepped");
    }
    let before = consensus.progress.status().committed.index.0;
    consensus.handle_messages(vec![forwarded_proposal()]).expect("handled");
    consensus.step_until_idle().expect("stepped");
    assert_eq!(consensus.progress.status().committed.index.0, before);
    let mut waiting = std::pin::pin!(parts.handle.propose(put(1).into()));
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut waiting).await.is_err());
    assert_eq!(consensus.progress.pending_proposals(), 0);
    assert!(parts.handle.submit(&Kind::Compact(pb::CompactionRequest::default()).into()).is_ok());

    apply_all(&mut consensus);
    assert_eq!(consensus.progress.status().committed.index.0, before + 1, "the member's proposal continues");
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut waiting).await.is_err());
    assert_eq!(consensus.progress.pending_proposals(), 1, "the client's proposal continues");
}

/// While events from the last iteration remain, new requests stay in the bounded inbox. Regression test: peer messages
/// also stayed there, although nothing can be committed without them.
#[tokio::test]
async fn only_messages_are_taken_while_events_are_left() {
    let (mut consensus, parts) = loop_of(3);
    let mut timer = Timer::new(Instant::now());
    for left in [0, 1, 2 * BURST_EVENTS] {
        consensus.dequeued.clear();
        consensus.dequeued.extend((0..left).map(|_| LoopEvent::Readers));
        for number in 0..BURST_EVENTS {
            parts.handle.transfer_leadership(None);
            parts.handle.receive(vec![forwarded_proposal()], number);
        }
        assert_eq!(consensus.wait_for_events(Instant::now(), &mut timer).await, WaitResult::Items);
        let bytes =
            |event: &LoopEvent| if let LoopEvent::Messages(_, bytes) = event { Some(*bytes) } else { None };
        let messages: Vec<_> = consensus.dequeued.iter().map_while(bytes).collect();
        if left == 0 {
            assert_eq!(consensus.dequeued.len(), 2 * BURST_EVENTS);
        } else {
            assert_eq!(messages, Vec::from_iter(0..BURST_EVENTS), "messages go first, in order");
            assert_eq!(consensus.dequeued.len(), BURST_EVENTS + left);
            consensus.events.take_now(&mut consensus.dequeued);
            assert_eq!(consensus.dequeued.len(), 2 * BURST_EVENTS + left, "the requests stayed");
        }
    }
}

#[test]
fn queued_proposals_use_segments_of_the_usual_size() {
    let (disk, options) = (Arc::<MemoryDisk>::default(), WalOptions::default());
    let (mut consensus, _parts) = loop_on(disk.clone(), options, 1);
    consensus.node.campaign_if_alone().expect("campaigned");
    consensus.step_until_idle().expect("it leads");
    let before = consensus.progress.status().committed.index.0;
    let mut receivers = Vec::new();
    for _ in 0..50 {
        let (reply, receiver) = oneshot::channel();
        receivers.push(receiver);
        let command = vec![0; 1 << 20].into();
        let proposal =
            Proposal { command, allowed_when_full: false, reply, reply_queue: ReplyQueue::current() };
        consensus.dequeued.push_back(LoopEvent::Proposal(proposal));
    }
    while !consensus.dequeued.is_empty() {
        consensus.handle_events().expect("handled");
        consensus.step_until_idle().expect("stepped");
    }
    assert_eq!(consensus.progress.status().committed.index.0, before + 50);
    let files = disk.list().expect("listed").into_iter();
    let lengths: Vec<u64> = files.map(|name| disk.length(&name).expect("it exists")).collect();
    assert!(lengths.iter().all(|length| *length == options.segment_bytes), "{lengths:?}");
    assert!(lengths.len() <= 8, "{} files for 50 MiB", lengths.len());
}

#[test]
fn proposals_without_a_leader_are_bounded_by_their_bytes() {
    let (mut consensus, _parts) = loop_of(3);
    let (mut proposals, mut receivers) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        let (reply, response) = oneshot::channel();
        proposals.push(Proposal {
            command: vec![0; 1 << 20].into(),
            allowed_when_full: false,
            reply,
            reply_queue: ReplyQueue::current(),
        });
        receivers.push(response);
    }
    consensus.node.propose(proposals);
    let refused = receivers.iter_mut().filter_map(|response| response.try_recv().ok());
    assert_eq!(
        refused.filter(|response| *response == Err(ConsensusError::TooManyRequests)).count(),
        100 - 64
    );
}

fn heartbeat_of(leader: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgHeartbeat);
    (message.from, message.to, message.term) = (leader, 1, 2);
    message
}

#[test]
fn a_lost_leader_is_replaced_before_the_election_timeout() {
    let (mut consensus, _parts) = loop_of(3);
    let node = &mut consensus.node;
    let has_no_leader = |node: &Node| node.leader() == MemberId(0);
    node.receive(heartbeat_of(2)).expect("accepted");
    assert_eq!(node.leader(), MemberId(2));
    // First the connection to a follower breaks. Then the connection to the leader breaks, but its heartbeats still
    // arrive. Neither may start an election.
    node.unreachable(MemberId(3));
    node.tick();
    node.tick();
    for _ in 0..20 {
        node.unreachable(MemberId(2));
        node.tick();
        assert!(!has_no_leader(node));
        node.receive(heartbeat_of(2)).expect("accepted");
    }
    node.unreachable(MemberId(2));
    node.tick();
    assert!(!has_no_leader(node));
    node.tick();
    assert!(has_no_leader(node), "the link broke, and no message came for two ticks");
    assert_eq!(node.term().0, 2, "the pre-vote comes before a new term");
}

/// Delivers a response from member 2 that acknowledges member 1's entire fsynced log.
fn receive_response(consensus: &mut Loop, kind: MessageType, term: u64) {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.term) = (2, 1, term);
    message.index = consensus.node.log().last_index().expect("known");
    consensus.handle_messages(vec![message]).expect("handled");
    consensus.step_until_idle().expect("stepped");
}

fn proposal_of(kind: Kind) -> Proposal {
    let (reply, _) = oneshot::channel();
    let command = Command::from(kind).encode_to_vec().into();
    Proposal { command, allowed_when_full: false, reply, reply_queue: ReplyQueue::current() }
}

/// Regression test: a peer acknowledged a write to a client and then left the cluster. The remaining member served
/// reads without a ReadIndex round before it had applied that write.
#[test]
fn the_last_voter_applies_acknowledged_entries_before_reads() {
    let (mut consensus, _parts) = loop_of(2);
    (0..20).for_each(|_| consensus.node.tick());
    consensus.step_until_idle().expect("campaigned");
    let term = consensus.node.term().0 + 1;
    receive_response(&mut consensus, MessageType::MsgRequestPreVoteResponse, term);
    receive_response(&mut consensus, MessageType::MsgRequestVoteResponse, term);
    receive_response(&mut consensus, MessageType::MsgAppendResponse, term);
    let first = consensus.progress.status().committed;
    assert_eq!((first.term, consensus.node.is_leader()), (Term(term), true));
    consensus.progress.set_applied(first);

    consensus.node.propose([proposal_of(Kind::Put(pb::PutRequest::default()))]);
    let removal = MemberChange { kind: Some(Change::Remove(2)), ..MemberChange::default() };
    consensus.node.propose_change(proposal_of(Kind::MemberChange(removal)));
    consensus.step_until_idle().expect("stepped");
    assert!(!consensus.node.is_only_voter());
    receive_response(&mut consensus, MessageType::MsgAppendResponse, term);
    assert!(consensus.node.is_only_voter());
    for behind in (0..=2).rev() {
        let index = LogIndex(first.index.0 + 2 - behind);
        consensus.progress.set_applied(LogPosition { index, ..first });
        consensus.step_until_idle().expect("stepped");
        assert_eq!(consensus.progress.reads_need_no_round(), behind == 0, "{behind} entries behind");
    }
}

#[tokio::test]
async fn a_single_voter_serves_each_reader_at_once() {
    let (mut consensus, parts) = loop_of(1);
    consensus.node.campaign_if_alone().expect("campaigned");
    consensus.step_until_idle().expect("it leads");
    let mut timer = Timer::new(Instant::now());
    let mut readers = Vec::new();
    for _ in 0..3 {
        let handle = parts.handle.clone();
        readers.push(tokio::spawn(async move { handle.read_barrier().await }));
        yield_now().await;
        assert_eq!(
            consensus.wait_for_events(Instant::now(), &mut timer).await,
            WaitResult::Items,
            "it wakes up"
        );
        consensus.handle_events().expect("handled");
        consensus.step_until_idle().expect("stepped");
    }
    consensus.progress.set_applied(consensus.progress.status().committed);
    consensus.progress.reply_to_granted_readers(&mut Outbox::default());
    for reader in readers {
        assert_eq!(reader.await.expect("no panic"), Ok(()));
    }
}

#[test]
fn only_an_idle_sole_voter_applies_entries_directly() {
    let is_queued = |voters, bytes, has_events| {
        let (mut consensus, parts) = loop_of(voters);
        consensus.set_direct_apply(Box::new(|_| None));
        if has_events {
            parts.handle.transfer_leadership(None);
        }
        let (data, replies) = (vec![0; bytes].into(), Default::default());
        consensus.deliver_to_apply(vec![CommittedEntry { position: BEGINNING, data, replies }]);
        consensus.pass_to_apply();
        !parts.committed.is_empty()
    };
    assert!(!is_queued(1, 100, false));
    assert!(is_queued(2, 100, false), "it must send heartbeats");
    assert!(is_queued(1, 1 << 20, false), "the entry is large");
    assert!(is_queued(1, 100, true), "it has other work");
}
