//! Counts the instructions that a single member needs to turn proposals into committed entries.

use std::path::Path;
use std::sync::Arc;

use decklog::internal::command::{Command, Kind};
use decklog::internal::consensus::{BEGINNING, Message, Network, Node, NodeOptions, Proposal, RaftLog};
use decklog::internal::ids::{ClusterId, MemberId};
use decklog::internal::pipeline::ReplyQueue;
use decklog::internal::state::Membership;
use decklog::internal::storage::RealDisk;
use decklog::internal::telemetry::Metrics;
use decklog::internal::wal::{Owner, Wal, WalOptions};
use decklog::internal::wire::etcdserverpb::Member;
use prost::Message as _;
use tokio::sync::oneshot;

use super::put;
use crate::counter::Counter;

const ID: MemberId = MemberId(1);
const CLUSTER: ClusterId = ClusterId(2);
/// Commands per entry, and the number of entries.
const COMMANDS: usize = 100;
const ENTRIES: usize = 10;

/// Counts the cost of committing proposals, including raft and the WAL on disk.
pub fn proposals(counter: &Counter, directory: &Path) {
    let mut node = leader(directory, &Metrics::new(false));
    let mut callers = Vec::new();
    let mut batch = || {
        let proposals = (0..COMMANDS).map(|number| {
            let (reply, caller) = oneshot::channel();
            callers.push(caller);
            let command = Command::from(Kind::Put(put(number))).encode_to_vec().into();
            Proposal { command, allowed_when_full: false, reply, reply_queue: ReplyQueue::current() }
        });
        proposals.collect::<Vec<_>>()
    };
    let inputs = [(); 2].map(|()| (0..ENTRIES).map(|_| batch()).collect::<Vec<_>>());
    counter.count("consensus-propose", ENTRIES * COMMANDS, inputs, |batches| {
        let committed: usize = batches.into_iter().map(|batch| commit(&mut node, batch)).sum();
        assert_eq!(committed, ENTRIES);
    });
}

/// Proposes `batch`, steps raft until it has no more work, and returns the number of committed entries.
fn commit(node: &mut Node, batch: Vec<Proposal>) -> usize {
    node.propose(batch);
    let mut committed = 0;
    while node.has_ready() {
        let step = node.step(&mut NoPeers).expect("the disk works");
        committed += step.committed.len();
        if let Some(last) = step.committed.last() {
            node.applied(last.position.index);
        }
    }
    committed
}

fn leader(directory: &Path, metrics: &Metrics) -> Node {
    let owner = Owner { member: ID, cluster: CLUSTER };
    let open = || {
        let disk = RealDisk::new(directory).expect("the directory is writable");
        Wal::open(Arc::new(disk), owner, WalOptions::default()).expect("the log is valid or empty")
    };
    RaftLog::bootstrap(&mut open().0).expect("the disk works");
    let (wal, content) = open();
    let members = Membership::new(vec![Member { id: ID.0, ..Member::default() }]);
    let log = RaftLog::new(wal, content, BEGINNING, &members, metrics.log_timers())
        .expect("log and store are consistent");
    let options = NodeOptions {
        id: ID,
        election_ticks: 10,
        heartbeat_ticks: 1,
        pre_vote: true,
        avoids_leading: false,
        applied: BEGINNING.index,
        members,
        seed: 1,
    };
    let mut node = Node::new(log, &options).expect("raft accepts the log");
    node.campaign_if_alone().expect("a single member may campaign");
    assert_eq!(commit(&mut node, Vec::new()), 1, "the member does not lead");
    node
}

/// The network of a single member, which has no peers.
struct NoPeers;

impl Network for NoPeers {
    fn send(&mut self, message: Message) {
        panic!("a single member sends {message:?}");
    }
}
