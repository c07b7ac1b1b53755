//! A single member without threads, a clock or files. It runs the production code for raft, the WAL, `apply`, the key
//! space, leases, persistence and the watch hub.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use tokio::sync::oneshot;

use crate::base::ids::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};
use crate::base::reply_queue::{Outbox, ReplyQueue};
use crate::pipeline::apply::{Applier, Unobserved};
use crate::pipeline::consensus::{
    ConsensusError, Message, Network, Node, NodeOptions, Progress, Proposal, RaftLog,
};
use crate::pipeline::persist::{self, Mailbox, Persist, PersistParts};
use crate::pipeline::watch::{HubHandle, HubInput, HubLimits, HubOptions, HubThread, connect};
use crate::server::apply_batch::ApplyBatch;
use crate::server::persist_metrics;
use crate::state::alarm::Alarms;
use crate::state::command::{Command, Kind, Outcome};
use crate::state::lease::Leases;
use crate::state::members::Membership;
use crate::state::mvcc::Reader;
use crate::state::{ReplicatedState, Tables};
use crate::storage::disk::MemoryDisk;
use crate::storage::wal::{Owner, Wal, WalOptions};
use crate::storage::{Error, MemoryStore, Store, StoreBatch};
use crate::tests::model::naive::NaiveModel;
use crate::tests::support::METRICS;
use crate::wire::etcdserverpb as pb;

const ID: MemberId = MemberId(7);
const OWNER: Owner = Owner { member: ID, cluster: ClusterId(8) };
const SMALL_SEGMENTS: WalOptions = WalOptions { segment_bytes: 1024 };
/// Limits for the watch hub (which sends events to watchers) that are small enough to make watchers fall behind.
const LIMITS: HubLimits =
    HubLimits { queued_batches: 4, queued_sends: 3, changes_per_slice: 5, ..HubLimits::DEFAULT };

/// The member's in-memory WAL disk and store, which outlive a crash.
#[derive(Clone, Default)]
pub struct Disks {
    pub wal: MemoryDisk,
    pub store: Arc<MemoryStore>,
}

/// The error returned when an injected fault has stopped the machine.
#[derive(Debug)]
pub struct Stopped;

pub type ProposalResult = Result<Outcome, ConsensusError>;

pub struct Member {
    node: Node,
    applier: Applier,
    persist: Persist,
    progress: Arc<Progress>,
    store: Arc<dyn Store>,
    hub: HubThread,
    input: HubInput,
    pub watches: HubHandle,
    pub reader: Reader,
    pub leases: Leases,
    alarms: Alarms,
    /// Batches that are not in the store yet, each with the revision of any compaction that it requests. The first
    /// batch may have failed on a full disk.
    store_batches: VecDeque<(StoreBatch, Option<Revision>)>,
    waiting: VecDeque<oneshot::Receiver<ProposalResult>>,
}

impl Member {
    pub fn start(disks: &Disks) -> Result<Self, Box<dyn std::error::Error>> {
        let store: Arc<dyn Store> = disks.store.clone();
        let (state, has_unfinished_compaction) = ReplicatedState::recover(store.clone())?;
        let Tables { leases, alarms, .. } = state.tables.clone();
        let node = node(disks, &*store)?;
        let progress = Arc::new(Progress::default());
        progress.set_applied(store.applied());
        let (reader, write_buffer) = (state.keyspace.reader(), state.keyspace.write_buffer());
        let parts = PersistParts {
            store: store.clone(),
            reader: reader.clone(),
            write_buffer,
            progress: progress.clone(),
            metrics: persist_metrics(&METRICS),
        };
        let (persist, _) = Persist::new(parts, has_unfinished_compaction);
        let options = HubOptions { progress_interval: Duration::from_secs(600), limits: LIMITS };
        let (hub, input, watches) = connect(reader.clone(), options);
        let applied = store.applied();
        let applier = Applier::new(state, applied);
        let (store_batches, waiting) = (VecDeque::new(), VecDeque::new());
        let mut member = Self {
            node,
            applier,
            persist,
            progress,
            store,
            hub,
            input,
            watches,
            reader,
            leases,
            alarms,
            store_batches,
            waiting,
        };
        member.settle().map_err(|Stopped| "the machine stopped while starting")?;
        Ok(member)
    }

    /// Proposes commands. Their responses arrive in the same order.
    pub fn propose(&mut self, commands: &[Kind]) {
        let mut proposals = Vec::new();
        for command in commands {
            let (reply, response) = oneshot::channel();
            self.waiting.push_back(response);
            let command = Command::from(command.clone()).encode_to_vec().into();
            proposals.push(Proposal {
                command,
                allowed_when_full: false,
                reply,
                reply_queue: ReplyQueue::current(),
            });
        }
        self.node.propose(proposals);
    }

    /// Runs raft and `apply` until both are idle. Returns the new responses in order.
    pub fn settle(&mut self) -> Result<Vec<ProposalResult>, Stopped> {
        while self.node.has_ready() {
            let step = self.node.step(&mut NoNetwork).map_err(|_stopped| Stopped)?;
            for entry in step.committed {
                let mailbox = Mailbox::default();
                let apply_batch = ApplyBatch {
                    applier: &mut self.applier,
                    mailbox: &mailbox,
                    hub: &mut self.input,
                    outbox: &mut Outbox::default(),
                    progress: &self.progress,
                    metrics: &METRICS,
                    format: None,
                    more_is_queued: self.node.has_ready(),
                };
                apply_batch
                    .apply(vec![entry], &mut Unobserved)
                    .unwrap_or_else(|error| panic!("apply failed: {error}"));
                // Queue one store batch per entry, so that a crash can leave the store at any entry.
                let work = mailbox.take_now();
                self.store_batches.extend(work.batch.map(|batch| (batch, work.compact)));
            }
        }
        Ok(self.take_responses())
    }

    /// Returns the responses that have arrived so far, in order.
    pub fn take_responses(&mut self) -> Vec<ProposalResult> {
        let mut responses = Vec::new();
        while let Some(first) = self.waiting.front_mut()
            && let Ok(response) = first.try_recv()
        {
            responses.push(response);
            self.waiting.pop_front();
        }
        responses
    }

    /// Merges up to `limit` pending batches into one, as the server's `Mailbox` does, writes it to the store and
    /// flushes the store.
    pub fn persist(&mut self, limit: usize) -> Result<(), Stopped> {
        let Some((mut merged, mut compact)) = self.store_batches.pop_front() else {
            return Ok(());
        };
        let others = limit.saturating_sub(1).min(self.store_batches.len());
        for (store_batch, compacted) in self.store_batches.drain(..others) {
            merged.applied = store_batch.applied;
            merged.changes.extend(store_batch.changes);
            merged.tables.extend(store_batch.tables);
            compact = compacted.or(compact);
        }
        match self.persist.write(&merged) {
            Ok(()) => {
                if let Some(revision) = compact {
                    self.persist.begin_compaction(revision);
                }
                Ok(())
            }
            // On a full disk, keep the batch, so that the next call retries it.
            Err(Error::Full { .. }) => {
                self.store_batches.push_front((merged, compact));
                Ok(())
            }
            Err(_stopped) => Err(Stopped),
        }
    }

    pub fn compact_slice(&mut self) -> Result<(), Stopped> {
        match self.persist.step_compaction(3) {
            Ok(())
            | Err(
                persist::Error::Store(Error::Full { .. })
                | persist::Error::Compaction(crate::state::mvcc::Error::Storage(Error::Full { .. })),
            ) => Ok(()),
            Err(_stopped) => Err(Stopped),
        }
    }

    pub fn defragment(&mut self) -> Result<(), Stopped> {
        match self.store.defragment(1 << 20) {
            Ok(_) | Err(Error::Full { .. }) => Ok(()),
            Err(_stopped) => Err(Stopped),
        }
    }

    pub fn truncate_log(&mut self) -> Result<(), Stopped> {
        let (applied, flushed) = (self.progress.applied().index, self.progress.flushed());
        self.node.cut_log(applied, flushed, 0).map_err(|_stopped| Stopped)
    }

    /// Returns the last raft index that the store has flushed.
    pub fn flushed(&self) -> LogIndex {
        self.progress.flushed()
    }

    pub fn term(&self) -> Term {
        self.node.term()
    }

    /// Runs one iteration of the watch hub, which sends events to watchers.
    pub fn run_hub(&mut self, now: Instant) {
        self.hub.run_iteration(now).expect("no fault is injected into reads");
    }

    /// Shuts down cleanly: writes the pending batches and closes the WAL.
    pub fn stop(&mut self) -> Result<(), Stopped> {
        self.persist(usize::MAX)?;
        self.node.close().map_err(|_stopped| Stopped)
    }

    /// Returns whether the member's latest state equals the naive model. Call this right after startup, because it
    /// expects each lease to have its full or checkpointed TTL.
    pub fn matches(&self, naive: &NaiveModel, now: Instant) -> bool {
        let everything = pb::RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..pb::RangeRequest::default()
        };
        let pin = naive.pin();
        let alarms = self.alarms.list(pb::AlarmType::None);
        let alarms: Vec<_> = alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
        (self.reader.revision().0, self.reader.compacted().0) == (pin.revision, pin.compacted)
            && self.reader.snapshot().range(&everything).ok() == naive.range(pin, &everything).ok()
            && alarms == naive.alarms()
            && self.has_same_leases(naive, now)
    }

    fn has_same_leases(&self, naive: &NaiveModel, now: Instant) -> bool {
        let same = naive.leases.iter().all(|(id, grant)| {
            let left = if grant.remaining > 0 { grant.remaining } else { grant.ttl };
            let found = self.leases.time_to_live(LeaseId(*id), true, now);
            found.is_some_and(|found| {
                (found.granted, found.remaining, found.keys) == (grant.ttl, left, naive.keys_of(*id))
            })
        });
        same && self.leases.counts().0 == naive.leases.len()
    }
}

/// The network of a single member, which has no peers.
struct NoNetwork;

impl Network for NoNetwork {
    fn send(&mut self, message: Message) {
        panic!("a single member sends {message:?}");
    }
}

fn membership() -> Membership {
    Membership::new(vec![pb::Member { id: ID.0, ..pb::Member::default() }])
}

fn node(disks: &Disks, store: &dyn Store) -> Result<Node, Box<dyn std::error::Error>> {
    let (wal, content) = Wal::open(Arc::new(disks.wal.clone()), OWNER, SMALL_SEGMENTS)?;
    let applied = store.applied();
    let log = RaftLog::new(wal, content, applied, &membership(), METRICS.log_timers())?;
    let options = NodeOptions {
        id: ID,
        election_ticks: 10,
        heartbeat_ticks: 1,
        pre_vote: true,
        avoids_leading: false,
        applied: applied.index,
        members: membership(),
        seed: 1,
    };
    let mut node = Node::new(log, &options)?;
    node.campaign_if_alone()?;
    Ok(node)
}
