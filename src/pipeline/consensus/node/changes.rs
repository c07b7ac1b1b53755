//! The node's handling of membership changes, which raft accepts one at a time, and of snapshot transfers.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use prost::Message as _;
use raft::ProgressState;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, MessageType};

use super::super::log::snapshot_of;
use super::super::proposal::{Proposal, ProposalBatch};
use super::super::{ConsensusError, Install, LeaderSnapshot};
use super::{Error, Node};
use crate::base::ids::{LogIndex, LogPosition, MemberId};
use crate::state::command::{self, Kind, MemberChange};
use crate::state::members::Membership;
use crate::wire::log::member_change::Kind as Change;

/// If a requested snapshot has not been sent after this many ticks, another may be created.
const SNAPSHOT_TIMEOUT_TICKS: u64 = 100;
/// The initial backoff, in ticks, before another snapshot is created for a member that made no progress after the last
/// one. It doubles with each attempt, because causes such as a full disk persist, and each attempt reads megabytes.
pub(super) const SNAPSHOT_RETRY_TICKS: u64 = 10;
const MAX_SNAPSHOT_RETRY_TICKS: u64 = 300;
/// The log stops retaining entries for a member that makes no progress for this many ticks after its snapshot.
pub(super) const CATCH_UP_TIMEOUT_TICKS: u64 = 600;

/// Tracks a member that is receiving or installing a snapshot. The log retains the entries after `through` until the
/// member has caught up, because it would otherwise need one snapshot after another.
pub(super) struct CatchUp {
    /// The newest entry that the member has, or will have with the snapshot.
    pub through: LogIndex,
    /// The last tick at which raft was sending the snapshot, or the member made progress.
    last_progress: u64,
}

/// Limits how often a leader creates snapshots for its peers.
#[derive(Default)]
pub(super) struct SnapshotBackoffs {
    /// The first tick at which another snapshot may be made.
    next: u64,
    /// The backoff after each member's last snapshot transfer. It also follows a successful transfer, because the
    /// member may still refuse the snapshot, for example if its WAL is full.
    pub members: BTreeMap<MemberId, SnapshotBackoff>,
}

/// A range of ticks in which no snapshot is created for one member, unless that member makes progress.
pub(super) struct SnapshotBackoff {
    ticks: Range<u64>,
    /// The last entry that the member had accepted when its snapshot transfer ended.
    matched: u64,
}

impl Node {
    /// Queues a membership change behind earlier ones. If this member is not the leader, the change fails, unless the
    /// cluster may contain etcd members and the change can be forwarded in etcd's entry format.
    pub fn propose_change(&mut self, proposal: Proposal) {
        if !self.is_leader() {
            let has_etcd_form = |change: MemberChange| !matches!(change.kind, Some(Change::Mixed(_)));
            if self.is_mixed() && self.can_propose() && decode(&proposal.command).is_ok_and(has_etcd_form) {
                return self.propose_now([proposal]);
            }
            return proposal.fail(&ConsensusError::NotLeader);
        }
        self.changes.push_back(proposal);
    }

    /// Proposes the next queued membership change, once the previous one is applied. A leader asked to remove itself
    /// transfers leadership if it has a successor, and the next leader removes it. Otherwise the remaining members
    /// might not learn that they no longer need its vote.
    pub(super) fn propose_next_change(&mut self) {
        if !self.is_leader() {
            self.changes.drain(..).for_each(|proposal| proposal.fail(&ConsensusError::NotLeader));
        }
        if self.changes.is_empty() || !self.can_propose() || self.raw.raft.has_pending_conf() {
            return;
        }
        let Some(proposal) = self.changes.pop_front() else {
            return;
        };
        let change = match decode(&proposal.command) {
            Ok(change) => change,
            Err(detail) => {
                tracing::error!(detail, "cannot decode a membership change");
                return proposal.fail(&ConsensusError::NotLeader);
            }
        };
        if matches!(change.kind, Some(Change::Remove(id)) if id == self.id.0)
            && let Some(successor) = self.best_successor()
        {
            self.raw.transfer_leader(successor.0);
            return proposal.fail(&ConsensusError::NotLeader);
        }
        let mut batch = ProposalBatch::default();
        batch.push(proposal);
        if let Err(fault) = self.raw.mut_store().reserve_with_spares(batch.bytes()) {
            tracing::warn!(%fault, "the WAL cannot accept a membership change");
            return batch.fail(&ConsensusError::NoSpace);
        }
        let sequence = self.pending.next_sequence();
        let (data, replies) = self.entry_of(batch, sequence);
        match self.raw.propose_conf_change(data.into(), self.to_raft(&change)) {
            Ok(()) => {
                let (index, term) = (self.raw.raft.raft_log.last_index(), self.raw.raft.term);
                self.pending.appended(index, term, sequence, replies);
            }
            Err(error) => {
                tracing::warn!(%error, "raft refused a membership change");
                replies.fail(&ConsensusError::TooManyRequests);
            }
        }
    }

    /// Applies a committed membership change, unless the membership rules reject it. Those rules depend only on the
    /// log, so all members reach the same decision. Returns whether the membership has changed.
    pub(super) fn change_members(&mut self, at: LogPosition, data: &Bytes) -> Result<bool, Error> {
        let invalid = |detail: String| Error::Change { index: at.index.0, detail };
        let batch = command::decode(at.index.0, data).map_err(|error| invalid(error.to_string()))?;
        let Some(Kind::MemberChange(change)) =
            batch.commands.into_iter().next().and_then(|command| command.kind)
        else {
            return Err(invalid("its command has a different type".to_owned()));
        };
        let for_raft = self.to_raft(&change);
        if let Err(rejection) = self.members.apply(&change) {
            tracing::info!(%rejection, index = at.index.0, "refused a membership change");
            return Ok(false);
        }
        let conf_state = self.raw.apply_conf_change(&for_raft)?;
        self.raw.mut_store().set_conf_state(conf_state);
        Ok(true)
    }

    /// Whether an entry would remove this member.
    pub(super) fn removes_self(&self, data: &Bytes) -> bool {
        let batch = command::decode(0, data).ok();
        let command = batch.and_then(|batch| batch.commands.into_iter().next());
        match command.and_then(|command| command.kind) {
            Some(Kind::MemberChange(change)) => {
                matches!(change.kind, Some(Change::Remove(id)) if id == self.id.0)
                    && self.members.check(&change).is_ok()
            }
            _ => false,
        }
    }

    /// Steps down if this leader has removed itself (raft thesis, 4.2.2). Raft would otherwise panic when the removed
    /// leader persists its next entry.
    pub(super) fn step_down_if_removed(&mut self) {
        if !self.is_leader() || self.raw.raft.prs().get(self.id.0).is_some() {
            return;
        }
        if let Some(successor) = self.best_successor() {
            self.raw.transfer_leader(successor.0);
        }
        self.raw.raft.become_follower(self.raw.raft.term, raft::INVALID_ID);
    }

    /// Converts a membership change to raft's form. Raft has no operation that updates a member, so an update adds the
    /// member again in its current role, which changes nothing.
    pub(super) fn to_raft(&self, change: &MemberChange) -> ConfChangeV2 {
        let role = |is_learner: bool| match is_learner {
            true => ConfChangeType::AddLearnerNode,
            false => ConfChangeType::AddNode,
        };
        let (kind, id) = match &change.kind {
            Some(Change::Add(member)) => (role(member.is_learner), member.id),
            Some(Change::Remove(id)) => (ConfChangeType::RemoveNode, *id),
            Some(Change::Promote(id)) => (ConfChangeType::AddNode, *id),
            Some(Change::Update(member)) => {
                let known = self.members.get(MemberId(member.id));
                (role(known.is_some_and(|known| known.is_learner)), member.id)
            }
            // A change to the state of the migration from etcd affects no member, so use ID 0, which raft skips.
            Some(Change::Mixed(_)) => (ConfChangeType::AddNode, raft::INVALID_ID),
            None => (ConfChangeType::AddNode, self.id.0),
        };
        let mut single = ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = id;
        let mut change = ConfChangeV2::default();
        change.set_changes(vec![single].into());
        change
    }

    /// Returns the percentage of the leader's log that `member` has replicated, or `None` if this member is not the
    /// leader or does not know `member`.
    pub fn percent_of_log(&self, member: MemberId) -> Option<u64> {
        let progress = self.raw.raft.prs();
        let matched = progress.get(member.0).filter(|_| self.is_leader())?.matched;
        Some(matched.saturating_mul(100) / self.raw.raft.raft_log.last_index().max(1))
    }

    /// Returns the number of committed entries that each peer lacks. Empty unless this member is the leader.
    pub(crate) fn lags(&self) -> Vec<(MemberId, u64)> {
        let raft = &self.raw.raft;
        // An election resets `matched` to 0, so a member's lag is unknown until it accepts an append from this leader.
        let peers = raft
            .prs()
            .iter()
            .filter(|(id, progress)| self.is_leader() && **id != raft.id && progress.matched > 0);
        peers
            .map(|(id, progress)| (MemberId(*id), raft.raft_log.committed.saturating_sub(progress.matched)))
            .collect()
    }

    /// Returns a member that needs a snapshot because the log no longer has its next entry. Only one snapshot is
    /// created at a time.
    pub fn take_snapshot_request(&mut self) -> Option<MemberId> {
        // Drain all requests, so that a member in its backoff does not hide another. Raft repeats the requests that
        // remain unserved.
        let requests: Vec<u64> =
            std::iter::from_fn(|| self.raw.mut_store().take_snapshot_request()).collect();
        let is_due = |id: &u64| !self.snapshot_backoff(MemberId(*id)).contains(&self.ticks);
        let wanted = requests.into_iter().filter(is_due).max()?;
        if self.ticks < self.snapshot_backoffs.next || !self.is_leader() {
            return None;
        }
        self.snapshot_backoffs.next = self.ticks + SNAPSHOT_TIMEOUT_TICKS;
        self.catching_up.remove(&MemberId(wanted));
        Some(MemberId(wanted))
    }

    /// Offers raft a snapshot at `position` for member `to`. Raft sends it now, or when it next has something for that
    /// member.
    pub fn offer_snapshot(&mut self, to: MemberId, position: LogPosition, members: &Membership) {
        self.catching_up.entry(to).or_insert(CatchUp { through: position.index, last_progress: self.ticks });
        self.raw.mut_store().offer(to.0, position, members);
        if self.is_leader() && self.raw.raft.prs().get(to.0).is_some() {
            self.raw.raft.send_append(to.0);
        }
    }

    /// Records the end of a snapshot transfer to `to`, and starts that member's backoff. `arrived` is whether the
    /// transfer succeeded.
    pub fn snapshot_sent(&mut self, to: MemberId, arrived: bool) {
        self.raw.mut_store().withdraw();
        let (previous, matched) = (self.snapshot_backoff(to), self.matched(to));
        let length =
            (2 * (previous.end - previous.start)).clamp(SNAPSHOT_RETRY_TICKS, MAX_SNAPSHOT_RETRY_TICKS);
        let backoffs = &mut self.snapshot_backoffs;
        backoffs.next = self.ticks;
        backoffs.members.insert(to, SnapshotBackoff { ticks: self.ticks..self.ticks + length, matched });
        backoffs.members.retain(|member, _| self.members.contains(*member));
        if !arrived {
            self.catching_up.remove(&to);
        }
        let status = if arrived { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.raw.report_snapshot(to.0, status);
    }

    /// Returns the ticks during which no new snapshot is created for `member`. The range is empty if the member has
    /// made progress since its last snapshot.
    fn snapshot_backoff(&self, member: MemberId) -> Range<u64> {
        let backoff = self.snapshot_backoffs.members.get(&member);
        backoff
            .filter(|backoff| backoff.matched == self.matched(member))
            .map_or(0..0, |backoff| backoff.ticks.clone())
    }

    /// The last entry that a member has accepted from this leader, or 0.
    pub(super) fn matched(&self, member: MemberId) -> u64 {
        self.raw.raft.prs().get(member.0).map_or(0, |progress| progress.matched)
    }

    /// Stops retaining entries for members that no longer need them after a snapshot. That is the case once a member
    /// has reached the truncation point `cut`, because the entries in memory then suffice. Retention also stops if the
    /// member makes no progress, or needs entries before `available`, the start of the log on disk.
    pub(super) fn forget_caught_up(&mut self, cut: LogIndex, available: LogIndex) {
        let (is_leader, progress, now) = (self.is_leader(), self.raw.raft.prs(), self.ticks);
        self.catching_up.retain(|member, catching_up| {
            let Some(progress) = progress.get(member.0).filter(|_| is_leader) else { return false };
            let matched = LogIndex(progress.matched);
            if progress.state == ProgressState::Snapshot || matched > catching_up.through {
                (catching_up.through, catching_up.last_progress) = (catching_up.through.max(matched), now);
            }
            let is_active = now < catching_up.last_progress + CATCH_UP_TIMEOUT_TICKS;
            is_active && catching_up.through >= available && matched < catching_up.through.max(cut)
        });
    }

    /// Passes a fully received snapshot to raft, which accepts it only if this member needs it.
    pub fn receive_snapshot(&mut self, received: LeaderSnapshot) {
        if self.is_standby_ahead_of(received.position.index.0) {
            return tracing::info!(index = received.position.index.0, "this standby needs no snapshot");
        }
        let is_for_this_member = self.has_valid_addresses(&received.message)
            && !self.is_disputed(&received.message)
            && received.members.contains(self.id);
        // First reserve WAL space for recording the snapshot's receipt, because raft cannot retract a snapshot that it
        // has accepted.
        let has_space = self.raw.mut_store().reserve_with_spares(0).is_ok();
        if !is_for_this_member || !has_space {
            tracing::warn!(
                from = received.message.from,
                is_ours = is_for_this_member,
                has_room = has_space,
                "cannot accept a received snapshot"
            );
            return;
        }
        let mut message = received.message.clone();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.set_snapshot(snapshot_of(received.position, &received.members));
        self.received_snapshot = Some(received);
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(%error, "raft refused a snapshot");
        }
        if self.raw.snap().is_none()
            && let Some(received) = self.received_snapshot.take()
        {
            tracing::info!(index = received.position.index.0, "this member needs no snapshot");
        }
        self.after_raft_call();
    }

    /// Replaces the log with the received snapshot.
    pub(super) fn install_snapshot(&mut self, position: LogPosition) -> Result<Install, Error> {
        let Some(received) = self.received_snapshot.take().filter(|received| received.position == position)
        else {
            let detail = "raft installs a snapshot that was not received".to_owned();
            return Err(Error::Change { index: position.index.0, detail });
        };
        // Once the WAL starts after the snapshot, the old store no longer matches it, so from here on the received
        // files must survive a shutdown. All pending proposals fail, because the snapshot does not show which of them
        // it contains.
        received.snapshot.keep_files();
        self.raw.mut_store().begin_after(position, &received.members)?;
        self.pending.fail_all(&ConsensusError::LeaderChanged);
        self.members = received.members;
        Ok(Install { position, snapshot: received.snapshot })
    }
}

fn decode(command: &Bytes) -> Result<MemberChange, String> {
    let command = command::Command::decode(command.clone()).map_err(|error| error.to_string())?;
    match command.kind {
        Some(Kind::MemberChange(change)) => Ok(change),
        _ => Err("it has a different type".to_owned()),
    }
}
