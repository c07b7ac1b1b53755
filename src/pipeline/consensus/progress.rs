//! The indexes, flags and counters that consensus, `apply` and the store publish for each other and for the status.
//! Also holds the readers that wait for an entry to be applied.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::Status;
use super::connections::Connections;
use super::disk_fault::DiskFault;
use super::health::{DiskHealth, Health, RemoteLeader};
use super::lease_changes::LeaseChanges;
use super::node::ProposalOrigin;
use super::read_index::GrantedReads;
use super::stall_detector::StallDetector;
use super::standby::StandbyState;
use crate::base::clock::Clock;
use crate::base::ids::{LeaseId, LogIndex, LogPosition, MemberId, Term};
use crate::base::reply_queue::Outbox;
use crate::state::members::Members;
use crate::storage::WatchedThread;

/// How long a new leader expects to wait for its followers' first disk health reports, which arrive in heartbeat
/// responses.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// State that the consensus loop, `apply` and the store publish for each other and for the status. Each value has one
/// writer, except for the counters that callers update.
#[derive(Debug, Default)]
pub struct Progress {
    pub(super) term: AtomicU64,
    pub(super) leader: AtomicU64,
    pub(super) is_leader: AtomicBool,
    pub(super) is_learner: AtomicBool,
    pub(super) committed_index: AtomicU64,
    pub(super) committed_term: AtomicU64,
    applied_index: AtomicU64,
    applied_term: AtomicU64,
    flushed_index: AtomicU64,
    store_bytes: AtomicU64,
    pub(super) kept_log_bytes: AtomicU64,
    disk_full: AtomicBool,
    wal_full: AtomicBool,
    /// Committed but unapplied entries exceed their memory limit.
    pub(super) apply_is_behind: AtomicBool,
    /// Linearizable reads may skip the ReadIndex round, because this is the only member and it has applied everything
    /// that a client may have seen.
    reads_need_no_round: AtomicBool,
    /// Proposals that wait for their outcome.
    pub(super) pending: CachePadded<AtomicU64>,
    pub(super) failed: AtomicU64,
    pub(super) failed_reads: AtomicU64,
    pub(super) slow_reads: AtomicU64,
    pub(super) leader_changes: AtomicU64,
    pub(super) log_bytes: AtomicU64,
    /// Heartbeats that were late or not sent.
    failed_heartbeats: AtomicU64,
    /// Bytes of proposals that wait for the loop.
    pub(super) queued_proposals: CachePadded<QueuedBytes>,
    /// Bytes of peers' messages that wait for the loop.
    pub(super) queued_messages: QueuedBytes,
    pub connections: Connections,
    pub stall_detector: StallDetector,
    pub(crate) health: Health,
    pub(crate) standby: StandbyState,
    pub(crate) store_thread: WatchedThread,
    pub(crate) apply_thread: WatchedThread,
    /// The consensus thread is applying entries itself instead of passing them to the apply thread, and so may be
    /// blocked reading the store.
    pub(super) applies_directly: AtomicBool,
    /// The leader that another thread found by polling peers while the loop was blocked on its disk, or 0.
    polled_leader: AtomicU64,
    /// A term, and a time after which a majority of voters was still in that term. Set by polling peers while the loop
    /// is blocked on its disk.
    pub(crate) confirmed_term: watch::Sender<Option<(Term, Instant)>>,
    /// The forwarded proposals that full queues have dropped. Locked on each drop and once per tick.
    pub(super) dropped_proposals: Mutex<Vec<ProposalOrigin>>,
    /// The disk health that each follower had reported as of the last tick.
    pub(super) reported_disk_health: Mutex<BTreeMap<MemberId, DiskHealth>>,
    /// When this member learned of the current leader.
    leader_since: Mutex<Option<Instant>>,
    /// Readers that wait for their read index to be applied. Consensus adds them, and `apply` removes them.
    granted: Mutex<Vec<GrantedReads>>,
    /// The number of committed entries that each peer lacks. Locked once per tick and once per metrics scrape.
    pub(super) lags: Mutex<Vec<(MemberId, u64)>>,
    /// The last entry in the raft log when this member last had no leader. Updated only while there is no leader.
    pub(super) last_entry_without_leader: Mutex<LogPosition>,
    /// The latest term in which each peer is known to have voted, by member ID. Locked once per vote, and whenever this
    /// member builds the report on its cluster that starting peers read.
    pub(super) votes: Mutex<BTreeMap<u64, u64>>,
    pub(super) lease_changes: LeaseChanges,
    /// The applied membership.
    members: OnceLock<Members>,
}

/// A value aligned to its own cache lines. Every caller writes it, and each write would otherwise invalidate
/// neighbouring fields for the other cores.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct CachePadded<T>(pub T);

/// The bytes that wait in a queue.
#[derive(Debug, Default)]
pub(super) struct QueuedBytes(AtomicUsize);

impl QueuedBytes {
    /// Adds `bytes`, unless the queue would then exceed `at_most`. Returns whether they were added. An empty queue
    /// accepts any size.
    pub fn add(&self, bytes: usize, at_most: usize) -> bool {
        let waiting = self.0.fetch_add(bytes, Ordering::Relaxed);
        let has_capacity = waiting == 0 || waiting + bytes <= at_most;
        if !has_capacity {
            self.remove(bytes);
        }
        has_capacity
    }

    pub fn remove(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

impl Progress {
    pub(super) fn new(clock: Clock) -> Self {
        Self { stall_detector: StallDetector::new(clock), ..Self::default() }
    }

    /// The time on the loop's clock.
    pub(crate) fn now(&self) -> Instant {
        self.stall_detector.clock().now()
    }

    /// Sleeps on the loop's clock, so that a simulation can run the caller.
    pub(crate) async fn sleep(&self, time: Duration) {
        self.stall_detector.clock().sleep(time).await;
    }

    /// Stores the handle to the membership that `apply` maintains. Called once, at startup.
    pub(crate) fn set_members(&self, members: &Members) {
        self.members.get_or_init(|| members.clone());
    }

    /// Returns the number of committed entries that each peer lacked at the last tick. Only a leader knows this, and
    /// only for peers that have accepted one of its appends.
    pub(crate) fn lags(&self) -> Vec<(MemberId, u64)> {
        self.lags.lock().clone()
    }

    /// Returns the term and index of the last entry in the raft log. While there is a leader, may return the last
    /// applied entry instead.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        let [end, applied] = [*self.last_entry_without_leader.lock(), self.applied()];
        (end.term.0, end.index.0).max((applied.term.0, applied.index.0))
    }

    /// Returns the peers whose votes this member has seen since startup, each with the latest term in which it voted.
    pub(crate) fn witnessed_votes(&self) -> Vec<(u64, u64)> {
        self.votes.lock().clone().into_iter().collect()
    }

    /// Returns etcd's cluster version if the cluster is mixed, that is, may contain etcd members.
    pub(crate) fn mixed(&self) -> Option<String> {
        self.members.get()?.now().mixed().map(str::to_owned)
    }

    /// Whether the applied membership lists this member as removed.
    pub(crate) fn is_removed(&self, member: MemberId) -> bool {
        self.members.get().is_some_and(|members| members.now().is_removed(member))
    }

    /// Checks whether this member has `--standby`, and is a learner or is still joining. Consults raft's configuration
    /// as well as the member list, because etcd before 3.5.31 may list a learner as a voter.
    pub(crate) fn is_standby(&self) -> bool {
        let Some(local_id) = self.standby.member.get() else { return false };
        let lists_voter =
            |members: &Members| members.now().get(*local_id).is_some_and(|member| !member.is_learner);
        self.is_learner.load(Ordering::Acquire) || !self.members.get().is_some_and(lists_voter)
    }

    /// Checks whether an unapplied entry may revoke `lease`. The result is valid only on a leader that has applied an
    /// entry from its term, so the caller must check afterwards that this member still leads.
    pub(crate) fn may_revoke(&self, lease: LeaseId) -> bool {
        self.may_revoke_after(lease, self.applied().index)
    }

    /// Checks whether an entry after `index` may revoke `lease`. The result is valid only on a leader that has applied
    /// an entry from its term, and that still leads afterwards.
    pub(crate) fn may_revoke_after(&self, lease: LeaseId, index: LogIndex) -> bool {
        self.lease_changes.revocations.newest(lease) > index
    }

    /// Checks whether an unapplied entry may grant `lease`. The result is valid only on a leader that has applied an
    /// entry from its term, and that still leads afterwards.
    pub(crate) fn may_grant(&self, lease: LeaseId) -> bool {
        self.lease_changes.grants.newest(lease) > self.applied().index
    }

    /// Records that all entries through `position` are visible to readers. Called by `apply`.
    pub fn set_applied(&self, position: LogPosition) {
        self.applied_term.store(position.term.0, Ordering::Release);
        self.applied_index.store(position.index.0, Ordering::Release);
    }

    /// Registers readers that may proceed once their read index is applied. Replies immediately if it already is.
    pub(super) fn grant(&self, granted: GrantedReads, outbox: &mut Outbox) {
        let mut waiting = self.granted.lock();
        // Compare under the lock. `apply` could otherwise pass this index and find the list empty just before the
        // readers are added, and they would wait until the next write.
        if granted.index > self.applied().index {
            waiting.push(granted);
            return;
        }
        drop(waiting);
        reply_to_readers(granted, outbox);
    }

    /// Drops the readers that have stopped waiting, which would pile up while `apply` is stuck. Runs on each tick.
    pub(super) fn forget_closed_readers(&self) {
        self.granted.lock().retain_mut(|granted| {
            granted.readers.retain(|reader| !reader.reply.is_closed());
            !granted.readers.is_empty()
        });
    }

    #[cfg(test)]
    pub(super) fn has_granted_readers(&self) -> bool {
        !self.granted.lock().is_empty()
    }

    /// Replies to the readers whose read index is applied. Called by `apply` after `set_applied`.
    pub fn reply_to_granted_readers(&self, outbox: &mut Outbox) {
        let mut waiting = self.granted.lock();
        if waiting.is_empty() {
            return;
        }
        let applied = self.applied().index;
        let ready: Vec<_> = waiting.extract_if(.., |granted| granted.index <= applied).collect();
        drop(waiting);
        ready.into_iter().for_each(|granted| reply_to_readers(granted, outbox));
    }

    /// Records the current leader, or 0 for none, and logs any change.
    pub(super) fn set_leader(&self, leader: MemberId) {
        let before = self.leader.swap(leader.0, Ordering::AcqRel);
        if before == leader.0 {
            return;
        }
        *self.leader_since.lock() = (leader != MemberId(0)).then(|| self.now());
        if leader == MemberId(0) {
            tracing::warn!(before = %format!("{before:x}"), "no leader");
        } else {
            let name = self.members.get().and_then(|members| members.get(leader)).map(|member| member.name);
            tracing::info!(leader = %format!("{:x}", leader.0), name, "elected leader");
            self.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether raft knows a leader. Unlike `status`, it ignores stalls of the loop.
    pub(super) fn has_leader(&self) -> bool {
        self.leader.load(Ordering::Acquire) != 0
    }

    /// Checks whether the current leader was elected less than `window` after `start`. If so, a request that started at
    /// `start` may have been lost with the previous leader.
    pub(super) fn elected_leader_within(&self, start: Instant, window: Duration) -> bool {
        self.leader_since.lock().is_some_and(|elected| start < elected && start + window > elected)
    }

    pub fn applied(&self) -> LogPosition {
        let index = LogIndex(self.applied_index.load(Ordering::Acquire));
        LogPosition { index, term: Term(self.applied_term.load(Ordering::Acquire)) }
    }

    /// Records that the store durably holds all entries through `index`, so the raft log may be truncated there.
    pub fn set_flushed(&self, index: LogIndex) {
        self.flushed_index.store(index.0, Ordering::Release);
    }

    pub fn flushed(&self) -> LogIndex {
        LogIndex(self.flushed_index.load(Ordering::Acquire))
    }

    /// Records the store's bytes in use, which is about the size of a snapshot.
    pub(crate) fn set_store_bytes(&self, bytes: u64) {
        self.store_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn store_bytes(&self) -> u64 {
        self.store_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of WAL segments that are retained only for lagging members.
    pub(crate) fn kept_log_bytes(&self) -> u64 {
        self.kept_log_bytes.load(Ordering::Relaxed)
    }

    /// Records whether the store's disk is full. While it is, a leader accepts only commands that free space.
    pub fn set_disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::Release);
    }

    pub fn disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Acquire)
    }

    /// Records whether the WAL has recently refused entries for lack of space, and logs any change.
    pub(super) fn set_wal_full(&self, full: bool) {
        if self.wal_full.load(Ordering::Relaxed) == full {
            return;
        }
        self.wal_full.store(full, Ordering::Release);
        if full {
            tracing::error!("the disk holding the WAL is full: entries that need a new segment are refused");
        } else {
            tracing::info!("the disk holding the WAL has space again");
        }
    }

    /// Checks whether this member refuses writes because the store's or the WAL's disk is full.
    pub fn is_out_of_space(&self) -> bool {
        self.disk_full() || self.wal_full.load(Ordering::Acquire)
    }

    /// Returns the disk fault that makes this member avoid leadership, if any.
    pub(crate) fn disk_fault(&self) -> Option<DiskFault> {
        self.health.fault()
    }

    /// Evaluates this member's health while the consensus loop is blocked on its disk and cannot do so itself. Another
    /// thread calls this once a second, with the leader that it found by polling peers.
    pub(crate) fn check_stalled_loop(&self, leader: Option<RemoteLeader>) {
        let leader = leader.filter(|leader| leader.term >= self.status().term);
        self.polled_leader.store(leader.map_or(0, |leader| leader.id.0), Ordering::Release);
        let wait = self.stall_detector.busy_for();
        if wait.is_zero() {
            return;
        }
        self.health.update(self.now(), self.applied().index, |record| {
            // Refresh the learner flag, which may have changed since the loop's last tick.
            record.facts.is_learner = self.is_learner.load(Ordering::Acquire);
            let disks = &mut record.facts.disks;
            let is_in_store = self.applies_directly.load(Ordering::Relaxed);
            *(if is_in_store { &mut disks.store_wait } else { &mut disks.wal_wait }) = wait;
            if let Some(leader) = leader {
                record.record_leader_report(leader.applied, false);
            }
        });
    }

    pub(super) fn last_known_leader(&self) -> MemberId {
        match self.polled_leader.load(Ordering::Acquire) {
            leader if leader != 0 && self.stall_detector.stalled_for().is_some() => MemberId(leader),
            _ => MemberId(self.leader.load(Ordering::Acquire)),
        }
    }

    /// Checks whether `member` reports a full, failing or stalled disk, because of which it would immediately transfer
    /// leadership away again. Only a leader receives these reports.
    pub(crate) fn is_degraded(&self, member: MemberId) -> bool {
        self.reported_disk_health.lock().get(&member).is_some_and(|disk_health| disk_health.is_degraded())
    }

    /// Checks whether this leader is so new that `member` may not have had time to report its disk health.
    pub(crate) fn awaits_report_from(&self, member: MemberId) -> bool {
        let is_new = self.leader_since.lock().is_some_and(|since| self.now() < since + FIRST_REPORT_TIMEOUT);
        is_new && !self.reported_disk_health.lock().contains_key(&member)
    }

    pub(super) fn set_reads_need_no_round(&self, skip_round: bool) {
        self.reads_need_no_round.store(skip_round, Ordering::Release);
    }

    pub(super) fn reads_need_no_round(&self) -> bool {
        self.reads_need_no_round.load(Ordering::Acquire)
    }

    /// Proposals that wait for their outcome.
    pub fn pending_proposals(&self) -> u64 {
        self.pending.0.load(Ordering::Relaxed)
    }

    /// Proposals that failed without an outcome.
    pub fn failed_proposals(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Linearizable reads whose barrier failed.
    pub fn failed_reads(&self) -> u64 {
        self.failed_reads.load(Ordering::Relaxed)
    }

    /// Returns the number of linearizable reads whose barrier took longer than 500 ms.
    pub fn slow_reads(&self) -> u64 {
        self.slow_reads.load(Ordering::Relaxed)
    }

    /// Returns the number of leader changes seen since startup.
    pub fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }

    /// Heartbeats that were late or not sent.
    pub fn failed_heartbeats(&self) -> u64 {
        self.failed_heartbeats.load(Ordering::Relaxed)
    }

    pub fn heartbeats_failed(&self, count: u64) {
        self.failed_heartbeats.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the bytes written to the WAL since startup.
    pub fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Returns the raft status. While the loop is stalled, reports no leader, because the peers have probably elected a
    /// new one.
    pub fn status(&self) -> Status {
        let stalls = self.stall_detector.stalled_for().is_some();
        let leader = if stalls { 0 } else { self.leader.load(Ordering::Acquire) };
        Status {
            term: Term(self.term.load(Ordering::Acquire)),
            leader: MemberId(leader),
            is_leader: !stalls && self.is_leader.load(Ordering::Acquire),
            is_learner: self.is_learner.load(Ordering::Acquire),
            committed: LogPosition {
                index: LogIndex(self.committed_index.load(Ordering::Acquire)),
                term: Term(self.committed_term.load(Ordering::Acquire)),
            },
            applied: self.applied(),
        }
    }
}

fn reply_to_readers(granted: GrantedReads, outbox: &mut Outbox) {
    for reader in granted.readers {
        reader.respond(Ok(()), outbox);
    }
}

#[cfg(test)]
mod tests {
    use super::super::read_index::ReadReply;
    use super::*;
    use crate::base::reply_queue::ReplyQueue;

    #[test]
    fn readers_that_have_given_up_do_not_wait_for_apply() {
        let progress = Progress::default();
        let [_waiting, gone] = [(); 2].map(|()| {
            let (reply, receiver) = tokio::sync::oneshot::channel();
            let readers = vec![ReadReply { reply, reply_queue: ReplyQueue::current() }];
            progress.grant(GrantedReads { index: LogIndex(5), readers }, &mut Outbox::default());
            receiver
        });
        drop(gone);
        progress.forget_closed_readers();
        assert_eq!(progress.granted.lock().len(), 1);
    }
}
