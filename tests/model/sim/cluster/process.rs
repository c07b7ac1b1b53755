//! The process of a simulated member, from a start to a crash. Raft, log, apply with its turns, key space, leases,
//! members, users, persistence and watch hub are the real ones. Their disk and store lose unsynced data in a crash.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use decklog::apply::Applier;
use decklog::auth::Auth;
use decklog::command::{Command, CommandResult, Outcome, decode};
use decklog::consensus::{
    CommittedEntry, ConsensusError, GrantedReads, KeptLogLimit, LeaderSnapshot, LogRead, Message,
    MessageType, Network, Node, NodeOptions, Progress, Proposal, RaftLog, ReadReply, Step, to_wire,
};
use decklog::ids::{ClusterId, LogPosition, MemberId, Revision};
use decklog::lease::Leases;
use decklog::members::{Members, Membership};
use decklog::mvcc::Reader;
use decklog::persist::{Mailbox, Persist, PersistParts};
use decklog::reply_queue::{Outbox, ReplyQueue};
use decklog::server::{bootstrap, persist_metrics};
use decklog::snapshot::{Importer, SnapshotSource};
use decklog::state::{ReplicatedState, Tables};
use decklog::storage::Store;
use decklog::storage::disk::MemoryDisk;
use decklog::storage::wal::{Owner, Wal, WalOptions};
use decklog::turn::ApplyTurn;
use decklog::watch::{HubHandle, HubInput, HubLimits, HubOptions, HubThread, connect};
use decklog::wire::etcdserverpb as pb;
use prost::Message as _;
use tokio::sync::oneshot;

use super::disks::Disks;
use crate::support::METRICS;

const CLUSTER: ClusterId = ClusterId(5);
const SMALL_SEGMENTS: WalOptions = WalOptions { segment_bytes: 4096 };
pub const ELECTION_TICKS: usize = 10;
/// Small limits make watchers fall behind.
const LIMITS: HubLimits =
    HubLimits { queued_batches: 4, queued_sends: 3, changes_per_slice: 5, ..HubLimits::DEFAULT };

/// The cluster of a starting member, as in `--initial-cluster-state`.
pub enum InitialCluster<'a> {
    /// A new cluster with these members.
    New(&'a [pb::Member]),
    /// A cluster that exists and has added this member.
    Existing,
}

/// A snapshot on its way, with its raft message.
pub struct SnapshotInTransit {
    pub message: Message,
    pub pieces: Vec<Bytes>,
}

/// An injected fault has stopped the machine.
#[derive(Debug)]
pub struct Stopped;

/// Why a member does not start.
pub enum StartError {
    Stopped,
    Removed,
}

pub type Answer = oneshot::Receiver<Result<Outcome, ConsensusError>>;
pub type Read = oneshot::Receiver<Result<(), ConsensusError>>;

/// Collects the messages that a member sends.
pub struct Outgoing {
    disk: MemoryDisk,
    /// Sent messages.
    pub messages: Vec<Message>,
    /// Messages that wait for the end of a slow flush.
    pub delayed: Vec<Message>,
    /// Snapshots that raft requests.
    snapshots: Vec<Message>,
}

impl Outgoing {
    pub fn new(disks: &Disks) -> Self {
        let (messages, delayed, snapshots) = (Vec::new(), Vec::new(), Vec::new());
        Self { disk: disks.log.clone(), messages, delayed, snapshots }
    }
}

impl Network for Outgoing {
    fn send(&mut self, message: Message) {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            return self.snapshots.push(message);
        }
        // The test must not rely on data that the wire format drops.
        let message = decklog::consensus::from_wire(to_wire(message)).expect("the message is valid");
        if self.disk.is_syncing() { self.delayed.push(message) } else { self.messages.push(message) }
    }
}

/// A committed entry with its outcomes on one member.
pub struct Applied {
    pub position: LogPosition,
    pub data: Bytes,
    pub outcomes: Vec<CommandResult>,
}

/// The results of one run of a member.
#[derive(Default)]
pub struct RunOutput {
    pub applied: Vec<Applied>,
    pub snapshots: Vec<SnapshotInTransit>,
    /// A slow flush has begun. The member continues with `end_flush`.
    pub is_flushing: bool,
}

pub struct Process {
    pub node: Node,
    applier: Applier,
    pub reader: Reader,
    pub leases: Leases,
    pub members: Members,
    pub auth: Auth,
    hub: HubThread,
    input: HubInput,
    pub watches: HubHandle,
    persist: Persist,
    progress: Arc<Progress>,
    disks: Disks,
    importer: Importer,
    mailbox: Mailbox,
    outbox: Outbox,
    captures: HashMap<u64, SnapshotSource>,
    requested_snapshots: Vec<Message>,
    catch_up_entries: u64,
    /// The read of the log for a lagging member, until `finish_log_read`.
    log_read: Option<LogRead>,
    /// Whether a step publishes all its entries at once.
    publishes_together: bool,
    granted: Vec<GrantedReads>,
    reads_need_no_round: bool,
    /// The step that waits for the end of a slow flush.
    unfinished: Option<Step>,
}

impl Process {
    /// Starts a member. Each start has its own seed.
    pub fn start(
        id: MemberId,
        initial_cluster: &InitialCluster,
        disks: &Disks,
        seed: u64,
    ) -> Result<Self, StartError> {
        let owner = Owner { member: id, cluster: CLUSTER };
        let opened = Wal::open(Arc::new(disks.log.clone()), owner, SMALL_SEGMENTS);
        let (mut wal, mut content) = opened.map_err(|error| start_error(disks, &error))?;
        let store = disks.open(content.begins_after);
        if let InitialCluster::New(members) = initial_cluster {
            let members = Membership::new(members.to_vec());
            bootstrap(&members, &mut wal, &mut content, &*store)
                .map_err(|error| start_error(disks, &error))?;
        }
        let (state, compaction_is_open) =
            ReplicatedState::recover(store.clone()).expect("the store is intact");
        let Tables { leases, members, auth, .. } = state.tables.clone();
        let membership = Membership::clone(&members.now());
        if membership.is_removed(id) {
            return Err(StartError::Removed);
        }
        let applied = store.applied();
        let log = RaftLog::new(wal, content, applied, &membership, METRICS.log_timers())
            .expect("log and store are consistent");
        let options = NodeOptions {
            id,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: 1,
            pre_vote: true,
            applied: applied.index,
            members: membership.clone(),
            seed,
        };
        let mut node = Node::new(log, &options).expect("raft accepts the log");
        node.keep_log(kept_log_limit(seed));
        node.campaign_if_alone().expect("a single member may campaign");
        let (reader, write_buffer) = (state.keyspace.reader(), state.keyspace.write_buffer());
        let progress = Arc::new(Progress::default());
        progress.set_applied(applied);
        let parts = PersistParts {
            store,
            reader: reader.clone(),
            write_buffer,
            progress: progress.clone(),
            metrics: persist_metrics(&METRICS),
        };
        let (persist, _) = Persist::new(parts, compaction_is_open);
        let options = HubOptions { progress_interval: Duration::from_secs(3600), limits: LIMITS };
        let (hub, input, watches) = connect(reader.clone(), options);
        Ok(Self {
            node,
            reader,
            applier: Applier::new(state, applied),
            leases,
            members,
            auth,
            hub,
            input,
            watches,
            persist,
            progress,
            disks: disks.clone(),
            importer: disks.importer(),
            mailbox: Mailbox::default(),
            outbox: Outbox::default(),
            captures: HashMap::new(),
            requested_snapshots: Vec::new(),
            catch_up_entries: seed % 20,
            log_read: None,
            publishes_together: seed.count_ones().is_multiple_of(2),
            granted: Vec::new(),
            reads_need_no_round: false,
            unfinished: None,
        })
    }

    /// Queues a command for the log.
    pub fn propose(&mut self, command: &Command) -> Answer {
        let (proposal, answer) = proposal(command);
        self.node.propose([proposal]);
        answer
    }

    /// Queues a membership change, if this member leads.
    pub fn propose_change(&mut self, command: &Command) -> Answer {
        let (proposal, answer) = proposal(command);
        self.node.propose_change(proposal);
        answer
    }

    /// Like `Handle::read_barrier`.
    pub fn read(&mut self) -> Read {
        let (reply, granted) = oneshot::channel();
        if self.reads_need_no_round {
            reply.send(Ok(())).expect("the receiver exists");
        } else {
            self.node.read(ReadReply { reply, reply_queue: ReplyQueue::current() });
        }
        granted
    }

    /// Runs until the member is idle, or with a slow disk until the first flush. `output` also has the work before a
    /// stop.
    pub fn run(
        &mut self,
        outgoing: &mut Outgoing,
        is_slow: bool,
        output: &mut RunOutput,
    ) -> Result<(), Stopped> {
        // Once per run, as in the server's loop: raft learns of applied entries late.
        self.node.applied(self.applier.position().index);
        self.start_queued();
        while self.node.has_ready() {
            self.disks.log.delay_next_sync(is_slow);
            let step = self.node.step(outgoing).map_err(|error| match error {
                decklog::consensus::Error::Log(_) => Stopped,
                other => panic!("{other}"),
            })?;
            self.disks.log.delay_next_sync(false);
            self.requested_snapshots.append(&mut outgoing.snapshots);
            if self.disks.log.is_syncing() {
                self.unfinished = Some(step);
                output.is_flushing = true;
                return Ok(());
            }
            self.finish(step, output);
        }
        self.send_snapshots(output);
        self.log_read = self.log_read.take().or_else(|| self.node.take_log_read());
        let alone = self.node.is_only_voter() && self.node.is_leader();
        self.reads_need_no_round = alone && self.applier.position().term == self.node.term();
        Ok(())
    }

    /// Completes a slow flush.
    pub fn end_flush(&mut self) -> RunOutput {
        self.disks.log.end_sync();
        let mut output = RunOutput::default();
        let step = self.unfinished.take().expect("a slow flush is in progress");
        self.finish(step, &mut output);
        self.send_snapshots(&mut output);
        output
    }

    /// The work after a flush: install, apply, publish, answer.
    fn finish(&mut self, step: Step, output: &mut RunOutput) {
        if let Some(install) = step.install {
            let before = self.reader.revision();
            self.next_turn().install(install);
            assert!(self.reader.revision() >= before, "the installed snapshot lowers the revision");
        }
        if self.publishes_together {
            self.apply(step.committed, output);
        } else {
            step.committed.into_iter().for_each(|entry| self.apply(vec![entry], output));
        }
        self.start_queued();
    }

    fn next_turn(&mut self) -> ApplyTurn<'_> {
        ApplyTurn {
            applier: &mut self.applier,
            mailbox: &self.mailbox,
            hub: &mut self.input,
            outbox: &mut self.outbox,
            progress: &self.progress,
            metrics: &METRICS,
            format: None,
            more_is_queued: self.node.has_ready(),
        }
    }

    /// Applies entries in one turn, and records the new ones with their outcomes.
    fn apply(&mut self, entries: Vec<CommittedEntry>, output: &mut RunOutput) {
        let new = entries.iter().filter(|entry| entry.position.index > self.applied().index);
        let new: Vec<_> = new.map(|entry| (entry.position, entry.data.clone())).collect();
        let mut all_outcomes = Vec::new();
        let applied = self.next_turn().apply(entries, &mut |_, outcome| all_outcomes.push(outcome.clone()));
        applied.expect("the entries are valid");
        for (position, data) in new {
            let commands = decode(position.index.0, &data).expect("the entry is valid").commands.len();
            output.applied.push(Applied {
                position,
                data,
                outcomes: all_outcomes.drain(..commands).collect(),
            });
        }
    }

    /// Answers the reads whose entries are applied, and starts waiting requests.
    fn start_queued(&mut self) {
        self.granted.extend(self.node.take_granted());
        let applied = self.progress.applied().index;
        for granted in self.granted.extract_if(.., |granted| granted.index <= applied) {
            for reader in granted.readers {
                reader.answer(Ok(()), &mut Outbox::default());
            }
        }
        self.node.start_queued();
    }

    /// Sends the snapshots that raft requests, and captures one if none is ready.
    fn send_snapshots(&mut self, output: &mut RunOutput) {
        if let Some(to) = self.node.take_snapshot_request() {
            let capture = self.applier.capture(Instant::now() + Duration::from_secs(3600));
            self.node.offer_snapshot(to, capture.position(), capture.members());
            self.captures.insert(to.0, capture);
        }
        for message in std::mem::take(&mut self.requested_snapshots) {
            let index = message.get_snapshot().get_metadata().index;
            let capture = self.captures.remove(&message.to);
            let Some(capture) = capture.filter(|capture| capture.position().index.0 == index) else {
                // This snapshot is already on its way.
                self.node.snapshot_sent(MemberId(message.to), false);
                continue;
            };
            let pieces = capture.pieces().map(|piece| piece.expect("no fault is injected here")).collect();
            output.snapshots.push(SnapshotInTransit { message, pieces });
        }
    }

    /// Receives a complete snapshot. Returns `false` while another one is being received.
    pub fn receive_snapshot(&mut self, sent: &SnapshotInTransit) -> bool {
        let Ok(mut incoming) = self.importer.begin() else {
            return false;
        };
        for piece in &sent.pieces {
            incoming.write(piece).expect("the piece is intact");
        }
        let received = incoming.finish().expect("the snapshot is complete");
        let mut message = Message::default();
        (message.from, message.to, message.term) = (sent.message.from, sent.message.to, sent.message.term);
        let (position, members) = (received.position(), Membership::clone(&received.members()));
        self.node.receive_snapshot(LeaderSnapshot {
            message,
            position,
            members,
            snapshot: Box::new(received),
        });
        true
    }

    /// Writes the merged batch to the store, and runs a slice of a compaction.
    pub fn persist(&mut self) {
        let work = self.mailbox.take_now();
        if let Some(store_swap) = work.install {
            self.persist.install(&store_swap).expect("no fault is injected here");
            self.disks.replace_store();
        }
        if let Some(batch) = work.batch {
            self.persist.write(&batch).expect("no fault is injected here");
        }
        if let Some(revision) = work.compact {
            self.persist.begin_compaction(revision);
        }
        self.persist.step_compaction(5).expect("no fault is injected here");
    }

    /// Removes log entries that the store has flushed.
    pub fn cut_log(&mut self) -> Result<(), Stopped> {
        let (applied, flushed) = (self.applier.position().index, self.progress.flushed());
        self.node.cut_log(applied, flushed, self.catch_up_entries).map_err(|_stopped| Stopped)
    }

    pub fn is_reading_log(&self) -> bool {
        self.log_read.is_some()
    }

    /// Reads the segment now. The log may have renamed or reused it since the read was asked for.
    pub fn finish_log_read(&mut self) {
        self.node.finish_log_read(self.log_read.take().map(LogRead::run));
    }

    /// Runs the hub once, as its thread does between two waits.
    pub fn run_hub(&mut self, now: Instant) {
        self.hub.turn(now).expect("no fault is injected here");
    }

    /// Stops cleanly.
    pub fn close(&mut self) -> Result<(), Stopped> {
        self.node.close().map_err(|_stopped| Stopped)
    }

    pub fn applied(&self) -> LogPosition {
        self.applier.position()
    }

    /// The hash of the whole key space.
    pub fn hash(&self) -> (u32, i64, Revision) {
        let hash = self.reader.hash_kv(0).expect("no fault is injected here");
        (hash.hash, hash.revision.0, self.reader.compacted())
    }
}

/// Some members keep all that others need, some a few segments, and some only what follows a snapshot.
fn kept_log_limit(seed: u64) -> KeptLogLimit {
    match seed % 7 {
        0..=2 => KeptLogLimit::for_all(u64::MAX),
        3 => KeptLogLimit::for_all(SMALL_SEGMENTS.segment_bytes),
        _ => KeptLogLimit::for_snapshots(4 * SMALL_SEGMENTS.segment_bytes),
    }
}

fn proposal(command: &Command) -> (Proposal, Answer) {
    let (reply, answer) = oneshot::channel();
    let allowed_when_full = false;
    (
        Proposal {
            command: command.encode_to_vec().into(),
            allowed_when_full,
            reply,
            reply_queue: ReplyQueue::current(),
        },
        answer,
    )
}

fn start_error(disks: &Disks, error: &dyn std::fmt::Display) -> StartError {
    assert!(disks.log.failed_call().is_some(), "the member does not start without a fault: {error}");
    StartError::Stopped
}
