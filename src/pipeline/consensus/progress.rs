//! The progress that the stages publish for each other and for the status. Owns these numbers, and the readers that
//! wait for an entry to be applied.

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

/// A new leader gets the first reports of fitness with the responses to its first heartbeats.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Numbers that the loop, apply and the store publish for each other and for the status. Each has one writer, except
/// for the counters of callers.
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
    /// Committed entries that are not applied take too much memory.
    pub(super) apply_is_behind: AtomicBool,
    /// This member is the only one, and it has applied everything that a client may have seen. So a linearizable read
    /// needs no ReadIndex round.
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
    /// The loop runs a turn of `apply`, which may read the store.
    pub(super) applies_directly: AtomicBool,
    /// The leader that another thread has found while the loop waits for its disk, or 0.
    polled_leader: AtomicU64,
    /// A term, and a time during such a wait. A majority of the voters was still in that term after that time.
    pub(crate) confirmed_term: watch::Sender<Option<(Term, Instant)>>,
    /// The forwarded proposals that full queues have dropped. Behind a lock, which is taken then and once per tick.
    pub(super) dropped_proposals: Mutex<Vec<ProposalOrigin>>,
    /// The fitness of the members that had reported it at the last tick. Behind a lock, like `lags`.
    pub(super) reported_disk_health: Mutex<BTreeMap<MemberId, DiskHealth>>,
    /// When this member learned of the present leader.
    leader_since: Mutex<Option<Instant>>,
    /// Readers that wait for an entry to be applied. Behind a lock, because consensus adds them and apply takes them.
    granted: Mutex<Vec<GrantedReads>>,
    /// See `lags`. Behind a lock, which is taken once per tick and once per scrape.
    pub(super) lags: Mutex<Vec<(MemberId, u64)>>,
    /// The end of the log when this member last had no leader. Behind a lock, which is taken only in that state.
    pub(super) last_entry_without_leader: Mutex<LogPosition>,
    /// See `witnessed_votes`. Behind a lock, which is taken once per vote and once per report.
    pub(super) votes: Mutex<BTreeMap<u64, u64>>,
    pub(super) lease_changes: LeaseChanges,
    /// The applied membership.
    members: OnceLock<Members>,
}

/// A value on its own cache lines. All callers write it, and each write invalidates the whole line for the other cores.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct CachePadded<T>(pub T);

/// The bytes that wait in a queue.
#[derive(Debug, Default)]
pub(super) struct QueuedBytes(AtomicUsize);

impl QueuedBytes {
    /// Adds `bytes`, and returns `false` if the queue would then exceed `at_most`. An empty queue accepts any size.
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

    /// Called once, at the start.
    pub(crate) fn set_members(&self, members: &Members) {
        self.members.get_or_init(|| members.clone());
    }

    /// The number of committed entries that each other member lacked at the last tick. Only a leader knows them, and
    /// only for the members that have accepted one of its appends.
    pub(crate) fn lags(&self) -> Vec<(MemberId, u64)> {
        self.lags.lock().clone()
    }

    /// The term and the index of the last entry in the log. With a leader, it may be the last applied one instead.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        let [end, applied] = [*self.last_entry_without_leader.lock(), self.applied()];
        (end.term.0, end.index.0).max((applied.term.0, applied.index.0))
    }

    /// The members whose votes have arrived since the start, each with the last such term.
    pub(crate) fn witnessed_votes(&self) -> Vec<(u64, u64)> {
        self.votes.lock().clone().into_iter().collect()
    }

    /// See `Membership::mixed`.
    pub(crate) fn mixed(&self) -> Option<String> {
        self.members.get()?.now().mixed().map(str::to_owned)
    }

    /// Whether the applied membership lists this member as removed.
    pub(crate) fn is_removed(&self, member: MemberId) -> bool {
        self.members.get().is_some_and(|members| members.now().is_removed(member))
    }

    /// Whether this member has `--standby`, and is a learner or still joining. Raft's configuration counts, too, because
    /// etcd before 3.5.31 may list a learner as a voter.
    pub(crate) fn is_standby(&self) -> bool {
        let Some(local_id) = self.standby.member.get() else { return false };
        let lists_voter =
            |members: &Members| members.now().get(*local_id).is_some_and(|member| !member.is_learner);
        self.is_learner.load(Ordering::Acquire) || !self.members.get().is_some_and(lists_voter)
    }

    /// Whether the log may revoke this lease in an entry that is not applied yet. Only a leader that has applied an
    /// entry of its term knows that, so the caller must check afterwards that it still leads.
    pub(crate) fn may_revoke(&self, lease: LeaseId) -> bool {
        self.may_revoke_after(lease, self.applied().index)
    }

    /// The same for the entries after `index`.
    pub(crate) fn may_revoke_after(&self, lease: LeaseId, index: LogIndex) -> bool {
        self.lease_changes.revocations.newest(lease) > index
    }

    /// Like `may_revoke`, for a grant.
    pub(crate) fn may_grant(&self, lease: LeaseId) -> bool {
        self.lease_changes.grants.newest(lease) > self.applied().index
    }

    /// Called by apply: everything through `position` is visible.
    pub fn set_applied(&self, position: LogPosition) {
        self.applied_term.store(position.term.0, Ordering::Release);
        self.applied_index.store(position.index.0, Ordering::Release);
    }

    /// Called by consensus: readers that may read when an entry is applied. If it already is, they get their reply at
    /// once.
    pub(super) fn grant(&self, granted: GrantedReads, outbox: &mut Outbox) {
        let mut waiting = self.granted.lock();
        // Compared under the lock. Otherwise `apply` could pass this index and find the list empty just before the
        // readers are added, and they would wait for the next write.
        if granted.index > self.applied().index {
            waiting.push(granted);
            return;
        }
        drop(waiting);
        reply_to_readers(granted, outbox);
    }

    /// Called by consensus at each tick. While `apply` is stuck, readers would otherwise pile up after their timeouts.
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

    /// Called by apply after `set_applied`: replies to the readers that waited for it.
    pub fn answer_granted(&self, outbox: &mut Outbox) {
        let mut waiting = self.granted.lock();
        if waiting.is_empty() {
            return;
        }
        let applied = self.applied().index;
        let ready: Vec<_> = waiting.extract_if(.., |granted| granted.index <= applied).collect();
        drop(waiting);
        ready.into_iter().for_each(|granted| reply_to_readers(granted, outbox));
    }

    /// Called by consensus: the present leader, or 0.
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

    /// Whether the present leader was elected within `before` after `start`. A request that began at `start` may have
    /// been lost with the previous leader.
    pub(super) fn elected_leader_within(&self, start: Instant, window: Duration) -> bool {
        self.leader_since.lock().is_some_and(|elected| start < elected && start + window > elected)
    }

    pub fn applied(&self) -> LogPosition {
        let index = LogIndex(self.applied_index.load(Ordering::Acquire));
        LogPosition { index, term: Term(self.applied_term.load(Ordering::Acquire)) }
    }

    /// Called by the store: it holds everything through `index` durably, so the log may be cut there.
    pub fn set_flushed(&self, index: LogIndex) {
        self.flushed_index.store(index.0, Ordering::Release);
    }

    pub fn flushed(&self) -> LogIndex {
        LogIndex(self.flushed_index.load(Ordering::Acquire))
    }

    /// Called by the store: the bytes in use, which a snapshot would have.
    pub(crate) fn set_store_bytes(&self, bytes: u64) {
        self.store_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn store_bytes(&self) -> u64 {
        self.store_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of the log on disk that only lagging members need.
    pub(crate) fn kept_log_bytes(&self) -> u64 {
        self.kept_log_bytes.load(Ordering::Relaxed)
    }

    /// Called by the store: its disk is full, so the log must not take more.
    pub fn set_disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::Release);
    }

    pub fn disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Acquire)
    }

    /// Called by consensus: the log has recently refused entries for lack of space.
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

    /// Whether this member refuses writes because the disk of the store or of the log is full.
    pub fn is_out_of_space(&self) -> bool {
        self.disk_full() || self.wal_full.load(Ordering::Acquire)
    }

    /// Why this member is unfit to lead.
    pub(crate) fn disk_fault(&self) -> Option<DiskFault> {
        self.health.fault()
    }

    /// Called once a second by another thread, because a loop that waits for its disk cannot judge its own health.
    pub(crate) fn check_stalled_loop(&self, leader: Option<RemoteLeader>) {
        let leader = leader.filter(|leader| leader.term >= self.status().term);
        self.polled_leader.store(leader.map_or(0, |leader| leader.id.0), Ordering::Release);
        let wait = self.stall_detector.busy_for();
        if wait.is_zero() {
            return;
        }
        self.health.update(self.now(), self.applied().index, |record| {
            // The loop may have learned this since its last tick.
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

    /// Whether another member would hand the leadership back at once. Only a leader knows that.
    pub(crate) fn is_degraded(&self, member: MemberId) -> bool {
        self.reported_disk_health.lock().get(&member).is_some_and(|disk_health| disk_health.is_degraded())
    }

    /// Whether this leader is so new that another member may not have had time to report its fitness.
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

    /// Linearizable reads whose barrier took long.
    pub fn slow_reads(&self) -> u64 {
        self.slow_reads.load(Ordering::Relaxed)
    }

    /// Leaders seen since the start.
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

    /// Bytes written to the raft log since the start.
    pub fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// The status. While the loop stalls, it reports no leader, because the others have probably elected a new one.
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
        reader.answer(Ok(()), outbox);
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
