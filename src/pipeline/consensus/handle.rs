//! The interface through which all other modules use consensus: proposals, linearizable reads and the status.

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

/// The maximum bytes of proposals in the loop's inbox. An empty inbox accepts one larger proposal.
const MAX_QUEUED_PROPOSAL_BYTES: usize = 256 << 20;
/// The maximum bytes of peer messages in the loop's inbox. An empty inbox accepts one larger batch.
const MAX_QUEUED_MESSAGE_BYTES: usize = 128 << 20;
/// Slots in the consensus loop's inbox that are reserved for lease expiries and checkpoints, compactions and alarm
/// changes.
const RESERVED_REQUESTS: usize = 1024;
/// The delay before a request retries after finding a queue full.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A read barrier that takes longer than this counts as slow. etcd repeats its ReadIndex request after the same time.
const SLOW_READ: Duration = Duration::from_millis(500);

/// The entry point to consensus. Cheap to clone, but all clones contend on one reference count, so a thread with many
/// callers gets a separate handle from `for_one_thread`.
#[derive(Clone)]
pub struct Handle(Arc<Inner>);

/// The state shared by the clones of a `Handle`.
#[derive(Clone)]
pub struct Inner {
    pub(super) events: Sender<LoopEvent>,
    pub(super) read_sender: ReadQueueSender,
    pub(super) progress: Arc<Progress>,
    pub(super) max_request_bytes: usize,
    pub(super) request_timeout: Duration,
    /// A request that started at most this long before an election may have been lost with the previous leader.
    pub(super) leader_loss_window: Duration,
    /// Proposal durations, labelled by command name and by whether the proposal had an outcome.
    pub(super) request_seconds: HistogramVec,
    /// The cached `request_seconds` histograms for puts and for transactions with an outcome, which nearly all writes
    /// use.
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

    /// Returns a handle with a separate reference count, for the callers on one thread. `request_seconds` is that
    /// thread's histogram of proposal durations.
    pub fn for_one_thread(&self, request_seconds: HistogramVec) -> Self {
        Self::new(Inner { request_seconds, common_histograms: Default::default(), ..Inner::clone(&self.0) })
    }

    /// Proposes a command and waits for its outcome, by which time its effect is durable and visible. Retries for up to
    /// the request timeout while a queue is full.
    ///
    /// # Errors
    /// See `ConsensusError`. After a timeout, `LeaderChanged` or `Stopped`, the outcome is unknown.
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

    /// Checks whether a request found a queue full and still has time to retry. Clients treat "too many requests" as
    /// final, so the server retries for them. This cannot apply a command twice, because a refused command is in no
    /// member's log.
    fn must_retry<T>(&self, result: &Result<T, ConsensusError>, started: Instant) -> bool {
        matches!(result, Err(ConsensusError::TooManyRequests))
            && self.progress.now() - started < self.request_timeout
    }

    /// Queues a command for the raft log without waiting, behind all commands queued earlier. Dropping the result
    /// before raft accepts the command cancels it, unless the command is restricted to one term (`only_in_term`).
    ///
    /// # Errors
    /// `TooLarge`, `TooManyRequests`, `Stopped`.
    pub fn submit(&self, command: &Command) -> Result<SubmittedCommand<'_>, ConsensusError> {
        self.send(command, LoopEvent::Proposal)
    }

    /// Proposes a membership change and waits for its outcome. Requires the leader, except in a cluster that may
    /// contain etcd members.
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
        // A standby (a permanent learner) may have wrong data or flags, so it may propose nothing except its own member
        // attributes.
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

    /// Waits until every write acknowledged before this call is visible to a `Reader`.
    ///
    /// # Errors
    /// `Timeout` or another timeout variant, `TooManyRequests`, `Stopped`.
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
        // A full inbox is not an error: the loop is then awake, and checks the read queue anyway.
        if self.read_sender.push(reader)? && self.events.try_send(LoopEvent::Readers) == Err(Refused::Closed)
        {
            return Err(ConsensusError::Stopped);
        }
        match tokio::time::timeout(self.request_timeout, granted).await {
            Ok(granted) => granted.unwrap_or(Err(ConsensusError::Stopped)),
            // As in etcd, reads get a plain timeout. Only writes get an error that suggests the cause.
            Err(_elapsed) => Err(ConsensusError::Timeout),
        }
    }

    /// Returns the error for a write that timed out, choosing the probable cause by etcd's rules.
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

    /// Queues messages from a peer, whose total size is `bytes`. If they do not fit, they are dropped: the proposers of
    /// any forwarded proposals get a refusal, and raft resends the other messages.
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

    /// Reports outgoing messages that were dropped before any byte was sent, so that the callers of forwarded proposals
    /// among them can retry.
    pub(crate) fn not_sent(&self, messages: Vec<RaftMessage>) {
        let origin = |message| ProposalOrigin::of(&from_wire(message).ok()?);
        self.refuse_dropped(messages.into_iter().filter_map(origin).collect());
    }

    /// Records forwarded proposals that a full queue dropped, so that the next tick refuses them. They go into a
    /// separate list, because the full queue may be the loop's inbox. If that list is also full, their callers time
    /// out.
    fn refuse_dropped(&self, proposals: Vec<ProposalOrigin>) {
        let mut dropped = self.progress.dropped_proposals.lock();
        dropped.extend(proposals);
        dropped.truncate(MAX_QUEUED_REQUESTS);
    }

    /// Passes a fully received snapshot to the consensus loop.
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

    /// Starts a leadership transfer to `to`, or to the best successor if `to` is `None`. Does not wait for the result.
    pub fn transfer_leadership(&self, to: Option<MemberId>) {
        if let Err(refused) = self.events.try_send(LoopEvent::Transfer(to)) {
            tracing::warn!(%refused, "cannot transfer leadership");
        }
    }

    /// Returns the percentage of the leader's raft log that `member` has replicated.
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

    /// Returns a snapshot of this member's state, as soon as `apply` can capture one.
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

    /// Returns the leader's ID, or 0. Unlike `status`, keeps reporting the leader while the loop is blocked on its
    /// disk. Clients then see a slow member instead of "no leader" errors, which would end their watches and leases.
    pub(crate) fn last_known_leader(&self) -> MemberId {
        self.progress.last_known_leader()
    }

    /// Subscribes to whether this member is unhealthy, and so must appear down to clients. The `health` module defines
    /// the rules.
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

/// Checks whether a command bypasses the usual queue limits: the leader's lease expiries and checkpoints, compactions,
/// and alarm changes. Without this, a flood of writes would keep expired leases alive and delay the commands that free
/// space.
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

/// A command queued by `Handle::submit`, whose outcome can be awaited.
pub struct SubmittedCommand<'a> {
    outcome: oneshot::Receiver<Result<Outcome, ConsensusError>>,
    handle: &'a Handle,
    started: Instant,
    /// The count of leader changes at submission, if there was no leader then. While the count is unchanged, the
    /// command is still queued on this member.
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
    /// Counts the proposal as failed if its caller got no outcome, as etcd does.
    fn drop(&mut self) {
        self.handle.progress.pending.0.fetch_sub(1, Ordering::Relaxed);
        if !self.has_outcome {
            self.handle.progress.failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}
