//! The interface of consensus for all other modules: proposals, linearizable reads, and the status.

use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prometheus::{Histogram, HistogramVec};
use prost::Message as _;
use tokio::sync::{oneshot, watch};

use super::event_loop::{LoopEvent, MAX_QUEUED_REQUESTS};
use super::node::ProposalOrigin;
use super::read_queue::ReadQueueSender;
use super::{
    ConsensusError, LeaderSnapshot, MAX_APPLY_BACKLOG, MAX_COMMAND_BYTES, Message, Progress, Proposal,
    ReadReply, Status, from_wire,
};
use crate::base::ids::{LogPosition, MemberId};
use crate::base::inbox::{Refused, Sender};
use crate::base::memory;
use crate::base::reply_queue::ReplyQueue;
use crate::state::command::{self, Command, Kind, MemberChange, Outcome};
use crate::state::members::Membership;
use crate::state::snapshot::SnapshotSource;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::peer::RaftMessage;

/// The most bytes of proposals that wait for the loop, unless a single one is larger.
const MAX_QUEUED_PROPOSAL_BYTES: usize = 256 << 20;
/// The same for the messages of peers.
const MAX_QUEUED_MESSAGE_BYTES: usize = 128 << 20;
/// Places in the loop's inbox that only essential commands get.
const RESERVED_REQUESTS: usize = 1024;
/// The pause before a request tries a full queue again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A read that takes longer counts as slow. etcd repeats its ReadIndex request after this time.
const SLOW_READ: Duration = Duration::from_millis(500);

/// The entry point to consensus. Cheap to clone. All clones share one reference count, so a thread with many callers
/// has a handle of its own.
#[derive(Clone)]
pub struct Handle(Arc<Inner>);

/// The content of a handle.
#[derive(Clone)]
pub struct Inner {
    pub(super) events: Sender<LoopEvent>,
    pub(super) read_sender: ReadQueueSender,
    pub(super) progress: Arc<Progress>,
    pub(super) max_request_bytes: usize,
    pub(super) request_timeout: Duration,
    /// A request that began at most this long before an election may have been lost with the previous leader.
    pub(super) leader_loss_window: Duration,
    /// The seconds that proposals took, by the command's name and whether they had an outcome.
    pub(super) request_seconds: HistogramVec,
    /// Those of puts and of transactions with an outcome. Looked up once, because nearly all writes need them.
    pub(super) common_histograms: [OnceLock<Histogram>; 2],
}

impl Deref for Handle {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Handle {
    pub(super) fn new(inner: Inner) -> Self {
        Self(Arc::new(inner))
    }

    /// A handle for the callers of one thread, with a reference count of its own. `seconds` belongs to this thread.
    pub fn for_one_thread(&self, request_seconds: HistogramVec) -> Self {
        Self::new(Inner { request_seconds, common_histograms: Default::default(), ..Inner::clone(&self.0) })
    }

    /// Proposes a command and waits for its outcome. By then its effect is durable and visible. While a queue is full,
    /// it waits for up to the request timeout.
    ///
    /// # Errors
    /// See `ConsensusError`. After the timeouts, `LeaderChanged` and `Stopped` the outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ConsensusError> {
        let started = self.progress.now();
        let mut result;
        loop {
            result = match self.submit(&command) {
                Ok(submitted) => submitted.outcome().await,
                Err(refused) => Err(refused),
            };
            if !self.must_retry(&result, started) {
                break;
            }
            self.progress.sleep(RETRY_INTERVAL).await;
        }
        self.observe(&command, &result, started);
        result
    }

    /// Proposes a command once, and waits for its outcome without a time limit. The caller must stop waiting when the
    /// term ends.
    pub(crate) async fn propose_once(&self, command: Command) -> Result<Outcome, ConsensusError> {
        let started = self.progress.now();
        let mut submitted = self.submit(&command)?;
        let result = (&mut submitted.outcome).await.unwrap_or(Err(ConsensusError::Stopped));
        submitted.has_outcome = has_outcome(&result);
        self.observe(&command, &result, started);
        result
    }

    fn observe(&self, command: &Command, result: &Result<Outcome, ConsensusError>, started: Instant) {
        let has_outcome = has_outcome(result);
        let success = if has_outcome { "true" } else { "false" };
        let find = || self.request_seconds.with_label_values(&[command::name(command), success]);
        let took = (self.progress.now() - started).as_secs_f64();
        match command.kind {
            Some(Kind::Put(_)) if has_outcome => self.common_histograms[0].get_or_init(find).observe(took),
            Some(Kind::Txn(_)) if has_outcome => self.common_histograms[1].get_or_init(find).observe(took),
            _ => find().observe(took),
        }
    }

    /// Whether a request has found a queue full, and has time left. Clients treat "too many requests" as final, so the
    /// server retries for them. That is safe, because a refused command is in no log.
    fn must_retry<T>(&self, result: &Result<T, ConsensusError>, started: Instant) -> bool {
        matches!(result, Err(ConsensusError::TooManyRequests))
            && self.progress.now() - started < self.request_timeout
    }

    /// Queues a command for the log without waiting. It comes after all commands that were queued earlier. If the result
    /// is dropped before raft has taken the command, it has no effect, unless it is bound to a term.
    ///
    /// # Errors
    /// `TooLarge`, `TooManyRequests`, `Stopped`.
    pub fn submit(&self, command: &Command) -> Result<SubmittedCommand<'_>, ConsensusError> {
        self.send(command, LoopEvent::Proposal)
    }

    /// Changes the membership. Only the leader can do this.
    ///
    /// # Errors
    /// See `propose`; `NotLeader`.
    pub async fn change_members(&self, change: MemberChange) -> Result<Outcome, ConsensusError> {
        self.send(&Kind::MemberChange(change).into(), LoopEvent::Change)?.outcome().await
    }

    fn send(
        &self,
        command: &Command,
        event: fn(Proposal) -> LoopEvent,
    ) -> Result<SubmittedCommand<'_>, ConsensusError> {
        // A standby may have wrong data or flags, so it changes nothing in the cluster but its own name.
        if self.progress.is_standby() && !matches!(command.kind, Some(Kind::MemberAttributes(_))) {
            return Err(ConsensusError::NotLeader);
        }
        let (allowed_when_full, is_essential) = (command::allowed_when_full(command), is_essential(command));
        let status = self.progress.status();
        let is_behind = status.committed.index.0 > status.applied.index.0 + MAX_APPLY_BACKLOG
            || self.progress.apply_is_behind.load(Ordering::Relaxed);
        if is_behind && !is_essential {
            return Err(ConsensusError::TooManyRequests);
        }
        let command = Bytes::from(command.encode_to_vec());
        if command.len() > self.max_request_bytes.min(MAX_COMMAND_BYTES) {
            return Err(ConsensusError::TooLarge);
        }
        let (max_requests, max_bytes) = match is_essential {
            true => (MAX_QUEUED_REQUESTS + RESERVED_REQUESTS, usize::MAX),
            false => (MAX_QUEUED_REQUESTS, memory::part(16, MAX_QUEUED_PROPOSAL_BYTES)),
        };
        let (queued, bytes) = (&self.progress.queued_proposals.0, command.len());
        if !queued.add(bytes, max_bytes) {
            return Err(ConsensusError::TooManyRequests);
        }
        let (reply, outcome) = oneshot::channel();
        let proposal = Proposal { command, allowed_when_full, reply, reply_queue: ReplyQueue::current() };
        self.events.try_send_below(max_requests, event(proposal)).map_err(|refused| {
            queued.remove(bytes);
            queue_error(refused)
        })?;
        self.progress.pending.0.fetch_add(1, Ordering::Relaxed);
        let leaders_before = (!self.progress.has_leader()).then(|| self.progress.leader_changes());
        Ok(SubmittedCommand {
            outcome,
            handle: self,
            started: Instant::now(),
            leaders_before,
            has_outcome: false,
        })
    }

    /// Returns when everything acknowledged before this call is visible to a `Reader`.
    ///
    /// # Errors
    /// `Timeout` and its kinds, `TooManyRequests`, `Stopped`.
    pub async fn read_barrier(&self) -> Result<(), ConsensusError> {
        if self.progress.reads_need_no_round() {
            return Ok(());
        }
        let started = self.progress.now();
        let mut result;
        loop {
            result = self.wait_for_round().await;
            if !self.must_retry(&result, started) {
                break;
            }
            self.progress.sleep(RETRY_INTERVAL).await;
        }
        if result.is_err() {
            self.progress.failed_reads.fetch_add(1, Ordering::Relaxed);
        }
        if self.progress.now() - started > SLOW_READ {
            self.progress.slow_reads.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    async fn wait_for_round(&self) -> Result<(), ConsensusError> {
        let (reply, granted) = oneshot::channel();
        let reader = ReadReply { reply, reply_queue: ReplyQueue::current() };
        // If the inbox is full, the loop is awake and checks the queue of readers anyway.
        if self.read_sender.push(reader)? && self.events.try_send(LoopEvent::Readers) == Err(Refused::Closed)
        {
            return Err(ConsensusError::Stopped);
        }
        match tokio::time::timeout(self.request_timeout, granted).await {
            Ok(granted) => granted.unwrap_or(Err(ConsensusError::Stopped)),
            // As in etcd, only writes get a more precise error.
            Err(_elapsed) => Err(ConsensusError::Timeout),
        }
    }

    /// The error for a write that has timed out, by etcd's rules.
    fn timed_out(&self, started: Instant) -> ConsensusError {
        let (status, connections) = (self.progress.status(), &self.progress.connections);
        if self.progress.elected_leader_within(started, self.leader_loss_window) {
            return ConsensusError::TimeoutLeaderFailed;
        }
        let was_connected = match status.leader {
            MemberId(0) => true,
            _ if status.is_leader => connections.has_reached_quorum_since(started),
            leader => connections.has_reached_since(leader, started),
        };
        if was_connected { ConsensusError::Timeout } else { ConsensusError::TimeoutConnectionLost }
    }

    /// Queues messages of a peer, which have `bytes` in total. Messages that do not fit are dropped. Proposals
    /// among them are refused, and raft sends the others again.
    pub fn receive(&self, messages: Vec<Message>, bytes: usize) {
        let queued = &self.progress.queued_messages;
        let proposals: Vec<_> = messages.iter().filter_map(ProposalOrigin::of).collect();
        if !queued.add(bytes, memory::part(16, MAX_QUEUED_MESSAGE_BYTES)) {
            tracing::debug!("dropped messages from a peer: too many are queued");
            self.refuse_dropped(proposals);
        } else if let Err(refused) = self.events.try_send(LoopEvent::Messages(messages, bytes)) {
            queued.remove(bytes);
            tracing::debug!(%refused, "dropped messages from a peer");
            self.refuse_dropped(proposals);
        }
    }

    /// Reports messages of which no byte was sent. The callers of proposals among them try again.
    pub(crate) fn not_sent(&self, messages: Vec<RaftMessage>) {
        let origin = |message| ProposalOrigin::of(&from_wire(message).ok()?);
        self.refuse_dropped(messages.into_iter().filter_map(origin).collect());
    }

    /// Notes forwarded proposals that a full queue has dropped. The loop's inbox may be that queue, so they go into a
    /// list that the next tick reads. If the list is full, too, their callers time out.
    fn refuse_dropped(&self, proposals: Vec<ProposalOrigin>) {
        let mut dropped = self.progress.dropped_proposals.lock();
        dropped.extend(proposals);
        dropped.truncate(MAX_QUEUED_REQUESTS);
    }

    /// Passes on a snapshot that was received completely.
    pub fn receive_snapshot(&self, received: LeaderSnapshot) {
        self.events.send_unbounded(LoopEvent::SnapshotReceived(Box::new(received)));
    }

    /// Reports that a snapshot for a member is ready to be sent.
    pub fn offer_snapshot(&self, to: MemberId, position: LogPosition, members: Membership) {
        self.events.send_unbounded(LoopEvent::SnapshotReady(to, position, members));
    }

    /// Reports that the transfer of a snapshot has ended, and whether it arrived.
    pub fn snapshot_sent(&self, to: MemberId, arrived: bool) {
        self.events.send_unbounded(LoopEvent::SnapshotSent(to, arrived));
    }

    /// Reports that a peer is unreachable.
    pub fn unreachable(&self, peer: MemberId) {
        if let Err(refused) = self.events.try_send(LoopEvent::Unreachable(peer)) {
            tracing::debug!(%refused, "did not report an unreachable peer");
        }
    }

    /// Reports that a peer is reachable again.
    pub fn reachable(&self, peer: MemberId) {
        if let Err(refused) = self.events.try_send(LoopEvent::Reachable(peer)) {
            tracing::debug!(%refused, "did not report a reachable peer");
        }
    }

    /// Starts a transfer of the leadership to `to`, or to the best successor. Returns at once.
    pub fn transfer_leadership(&self, to: Option<MemberId>) {
        if let Err(refused) = self.events.try_send(LoopEvent::Transfer(to)) {
            tracing::warn!(%refused, "cannot transfer leadership");
        }
    }

    /// The percentage of the leader's log that a member has.
    ///
    /// # Errors
    /// `NotLeader` (also when the member is unknown), `TooManyRequests`, `Stopped`.
    pub async fn percent_of_log(&self, member: MemberId) -> Result<u64, ConsensusError> {
        let (reply, response) = oneshot::channel();
        self.events
            .try_send_below(MAX_QUEUED_REQUESTS, LoopEvent::PercentOfLog(member, reply))
            .map_err(queue_error)?;
        match response.await {
            Ok(percent) => percent.ok_or(ConsensusError::NotLeader),
            Err(_closed) => Err(ConsensusError::Stopped),
        }
    }

    /// A snapshot of this member's state, as soon as apply can capture it.
    ///
    /// # Errors
    /// `TooManyRequests`, `Stopped`.
    pub async fn provide_snapshot(&self) -> Result<SnapshotSource, ConsensusError> {
        let (reply, response) = oneshot::channel();
        self.events
            .try_send_below(MAX_QUEUED_REQUESTS, LoopEvent::ProvideSnapshot(reply))
            .map_err(queue_error)?;
        response.await.map_err(|_closed| ConsensusError::Stopped)
    }

    pub fn status(&self) -> Status {
        self.progress.status()
    }

    /// The leader, or 0. Unlike `status`, it stays known while the loop waits for its disk. Clients then find this
    /// member slow, and do not get the errors for a lost leader, which would end their watches and leases.
    pub(crate) fn last_known_leader(&self) -> MemberId {
        self.progress.last_known_leader()
    }

    /// Whether this member is sick, and so looks dead to clients. `health` has the rules.
    pub(crate) fn watch_unhealthy(&self) -> watch::Receiver<bool> {
        self.progress.health.subscribe()
    }

    pub fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    pub fn request_timeout(&self) -> Duration {
        self.request_timeout
    }
}

/// Whether a command must pass full queues: the leader's work for leases, a compaction, or a change of an alarm.
/// Otherwise a flood of writes would keep expired leases alive, and hold up the commands that free space.
fn is_essential(command: &Command) -> bool {
    match &command.kind {
        Some(Kind::Compact(_) | Kind::LeaseCheckpoint(_)) => true,
        Some(Kind::Alarm(request)) => request.action() != AlarmAction::Get,
        _ => command.only_in_term != 0,
    }
}

fn has_outcome(result: &Result<Outcome, ConsensusError>) -> bool {
    matches!(result, Ok(_) | Err(ConsensusError::Rejected(_)))
}

fn queue_error(refused: Refused) -> ConsensusError {
    match refused {
        Refused::Full => ConsensusError::TooManyRequests,
        Refused::Closed => ConsensusError::Stopped,
    }
}

/// A queued command, and the way to its outcome.
pub struct SubmittedCommand<'a> {
    outcome: oneshot::Receiver<Result<Outcome, ConsensusError>>,
    handle: &'a Handle,
    started: Instant,
    /// The number of elected leaders so far, if there was no leader at the beginning. While this number stays the same,
    /// the command waits on this member.
    leaders_before: Option<u64>,
    has_outcome: bool,
}

impl SubmittedCommand<'_> {
    /// Waits for the outcome of the command.
    ///
    /// # Errors
    /// See `Handle::propose`.
    pub async fn outcome(mut self) -> Result<Outcome, ConsensusError> {
        let result = match tokio::time::timeout(self.handle.request_timeout, &mut self.outcome).await {
            Ok(Ok(result)) => result,
            Ok(Err(_closed)) => Err(ConsensusError::Stopped),
            Err(_elapsed) if self.leaders_before == Some(self.handle.progress.leader_changes()) => {
                Err(ConsensusError::TimeoutWithoutLeader)
            }
            Err(_elapsed) => Err(self.handle.timed_out(self.started)),
        };
        self.has_outcome = has_outcome(&result);
        result
    }
}

impl Drop for SubmittedCommand<'_> {
    /// A proposal whose caller left before the outcome counts as failed, as in etcd.
    fn drop(&mut self) {
        self.handle.progress.pending.0.fetch_sub(1, Ordering::Relaxed);
        if !self.has_outcome {
            self.handle.progress.failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}
