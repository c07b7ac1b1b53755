//! Serves members that lack entries which are no longer in memory. Decides how much of the WAL is retained for them,
//! and which segment is read next.
//!
//! Any member may become leader, so followers also retain these entries. Only the leader knows which members lag, so
//! its heartbeats carry the oldest entry that is still needed. A cluster whose members are in sync retains nothing.

use raft::ProgressState;
use raft::eraftpb::Message;

use super::super::extensions::RetentionHint;
use super::super::log::{FinishedLogRead, LogRead};
use super::{Error, Node};
use crate::base::ids::{LogIndex, MemberId};
use crate::storage::wal::Retention;

/// The limit on the WAL bytes retained for lagging members is multiplied by this factor while a member receives a
/// snapshot and catches up after it. Without the extra entries, that member could need one snapshot after another.
const SNAPSHOT_FACTOR: u64 = 4;
/// The interval, in ticks, at which all loaded WAL segments are freed, so that none stays in memory for a member that
/// has gone away.
const UNLOAD_TICKS: u64 = 600;
const NOTHING_NEEDED: LogIndex = LogIndex(u64::MAX);

/// How much of the WAL a member retains on disk for lagging members.
#[derive(Clone, Copy, Debug)]
pub struct KeptLogLimit {
    max_bytes: u64,
    serves_absent_members: bool,
}

impl KeptLogLimit {
    /// Retains up to `max_bytes` for any lagging member.
    pub fn for_all(max_bytes: u64) -> Self {
        Self { max_bytes, serves_absent_members: true }
    }

    /// Retains only the entries that are written while a member receives a snapshot and catches up after it.
    pub fn for_snapshots(max_bytes: u64) -> Self {
        Self { max_bytes, serves_absent_members: false }
    }
}

/// What this member knows about the entries that lagging members need.
#[derive(Default)]
pub(super) struct KeptLog {
    limit: Option<KeptLogLimit>,
    /// The oldest entry that any member needs, as computed by this member as leader or received in the last heartbeat.
    /// It is 0 after startup, which retains everything until a leader reports a value.
    needed: LogIndex,
    /// The members that need a snapshot regardless of which WAL segments are retained, as computed by this member as
    /// leader or received in the last heartbeat.
    needs_snapshot: Vec<MemberId>,
    is_reading: bool,
}

impl Node {
    /// Enables WAL retention, so that lagging members can catch up from disk. The caller must then run the reads that
    /// `take_log_read` returns.
    pub fn keep_log(&mut self, limit: KeptLogLimit) {
        self.retention.limit = Some(limit);
    }

    /// Returns the WAL segment read that a lagging member is waiting for, if any. Only one read runs at a time, and the
    /// caller must complete it with `finish_log_read`.
    pub fn take_log_read(&mut self) -> Option<LogRead> {
        if self.retention.is_reading || !self.raw.mut_store().take_miss() {
            return None;
        }
        self.unload_sent_segments();
        // Serve the member with the least lag first, because it will be the first to count towards a quorum again.
        let mut waiting: Vec<LogIndex> =
            self.members_served_from_disk().into_iter().map(|(_, next)| next).collect();
        waiting.sort_unstable();
        let read = waiting.into_iter().rev().find_map(|next| self.log().read_for(next));
        self.retention.is_reading = read.is_some();
        read
    }

    /// Sends the entries that were read from a WAL segment to the lagging members that wait for them.
    pub fn finish_log_read(&mut self, finished: Option<FinishedLogRead>) {
        self.retention.is_reading = false;
        if let Some(finished) = finished {
            self.raw.mut_store().finish_read(finished);
            for (member, _) in self.members_served_from_disk() {
                self.raw.raft.send_append(member.0);
            }
        }
    }

    /// Returns the responsive members whose next entry is no longer in memory, each with that entry's index.
    fn members_served_from_disk(&self) -> Vec<(MemberId, LogIndex)> {
        let lags = |peer: &raft::Progress| {
            peer.recent_active
                && peer.state != ProgressState::Snapshot
                && peer.next_idx <= self.log().base().0
        };
        let lagging = self.followers().filter(|(_, progress)| lags(progress));
        let mut lagging: Vec<_> = lagging.map(|(id, progress)| (id, LogIndex(progress.next_idx))).collect();
        // Sort, because raft's progress map is unordered and simulations must be repeatable.
        lagging.sort_unstable();
        lagging
    }

    /// Returns every other member with its replication progress. Empty unless this member is the leader.
    fn followers(&self) -> impl Iterator<Item = (MemberId, &raft::Progress)> {
        let followers = self.raw.raft.prs().iter().filter(|(id, _)| self.is_leader() && **id != self.id.0);
        followers.map(|(id, progress)| (MemberId(*id), progress))
    }

    /// Frees the loaded WAL segments that no member is still receiving. A segment stays loaded until it is
    /// acknowledged, because lost appends are sent again.
    fn unload_sent_segments(&mut self) {
        let in_flight: Vec<_> = self.followers().map(|(_, peer)| (peer.matched, peer.next_idx)).collect();
        let is_needed =
            |first, last| in_flight.iter().any(|(matched, next)| *matched <= last && first <= *next);
        self.raw.mut_store().unload(is_needed);
    }

    /// Truncates the raft log up to the lower of `applied` and `flushed`, the index through which the store is durable.
    /// Keeps `catch_up` entries in memory, and retains entries on disk as configured by `keep_log`.
    ///
    /// # Errors
    /// Disk errors.
    pub fn cut_log(&mut self, applied: LogIndex, flushed: LogIndex, catch_up: u64) -> Result<(), Error> {
        self.applied(applied);
        let catch_up = if self.raw.raft.prs().iter().count() == 1 { 0 } else { catch_up };
        let cut = self.raw.store().cut_point(flushed.min(applied), catch_up);
        assert!(cut <= flushed, "the log would lose entries that the store has not flushed");
        self.cut_keeping(cut)
    }

    /// Truncates the log in memory at `through`, and on disk as far as the needs of lagging members allow.
    fn cut_keeping(&mut self, through: LogIndex) -> Result<(), Error> {
        let Some(limit) = self.retention.limit else {
            return Ok(self.raw.mut_store().cut(through)?);
        };
        let available = self.log().oldest_available();
        self.forget_caught_up(through, available);
        if self.is_leader() {
            self.retention.needs_snapshot = self.members_needing_snapshot(available);
            self.retention.needed = self.oldest_needed(limit);
        }
        let factor = if self.catching_up.is_empty() { 1 } else { SNAPSHOT_FACTOR };
        let retention =
            Retention { from: self.retention.needed, max_bytes: limit.max_bytes.saturating_mul(factor) };
        self.raw.mut_store().cut_keeping(through, Some(retention))?;
        if limit.serves_absent_members {
            self.warn_about_new_snapshot_needs(available);
        }
        if self.ticks.is_multiple_of(UNLOAD_TICKS) {
            self.raw.mut_store().unload(|_, _| false);
        }
        self.unload_sent_segments();
        Ok(())
    }

    /// Returns the members that need a snapshot because they lack entries before `available`. A new leader knows
    /// nothing about a member that has not responded yet (`matched` is 0), so it keeps the previous leader's decision.
    fn members_needing_snapshot(&self, available: LogIndex) -> Vec<MemberId> {
        let members_needing_snapshot = self.followers().filter(|(id, progress)| match progress.matched {
            0 => self.retention.needs_snapshot.contains(id),
            matched => matched < available.0,
        });
        members_needing_snapshot.map(|(id, _)| id).collect()
    }

    /// Returns each member with its bit in the heartbeat's bitmap of members that need a snapshot. During a membership
    /// change, the leader and a follower may assign the bits differently. The bits only decide which WAL segments are
    /// retained, so a wrong one costs at most a snapshot.
    fn member_bits(&self) -> impl Iterator<Item = (MemberId, u64)> + use<> {
        let mut ids: Vec<_> = self.raw.raft.prs().iter().map(|(id, _)| MemberId(*id)).collect();
        ids.sort_unstable();
        ids.into_iter().zip((0..63).map(|bit| 1 << bit))
    }

    fn oldest_needed(&self, limit: KeptLogLimit) -> LogIndex {
        let needs = self.followers().filter_map(|(id, progress)| match self.catching_up.get(&id) {
            Some(catching_up) => Some(catching_up.through),
            None if !limit.serves_absent_members || self.retention.needs_snapshot.contains(&id) => None,
            // The member has not responded to this leader yet, but has at least the entries that the previous leader
            // knew of.
            None if progress.matched == 0 => Some(self.retention.needed.min(self.log().base())),
            None => Some(LogIndex(progress.matched)),
        });
        needs.min().unwrap_or(NOTHING_NEEDED)
    }

    /// Logs a warning for each member whose next entry was removed by the last truncation.
    fn warn_about_new_snapshot_needs(&self, available_before: LogIndex) {
        let removed = available_before.0..self.log().oldest_available().0;
        for (member, progress) in self.followers().filter(|(_, progress)| removed.contains(&progress.matched))
        {
            let member = format!("{:x}", member.0);
            if progress.state == ProgressState::Replicate {
                tracing::warn!(
                    member,
                    "a member replicates entries more slowly than the cluster writes them, and now needs a \
                     snapshot: check its disk, CPU and network"
                );
            } else {
                tracing::warn!(
                    member,
                    "the WAL cannot retain more entries for an unreachable member, which will need a snapshot"
                );
            }
        }
    }

    /// Adds a hint to a heartbeat that tells the follower which entries to retain.
    pub(super) fn add_retention_hint(&self, heartbeat: &mut Message) {
        let oldest = Some(self.retention.needed)
            .filter(|needed| self.retention.limit.is_some() && *needed != NOTHING_NEEDED);
        let mut needs_snapshot = 0;
        if !self.retention.needs_snapshot.is_empty() {
            let members = self.member_bits().filter(|(id, _)| self.retention.needs_snapshot.contains(id));
            needs_snapshot = members.map(|(_, bit)| bit).sum();
        }
        RetentionHint { oldest, needs_snapshot }.add_to(heartbeat);
    }

    /// Adopts the hint in the current leader's heartbeat about which entries to retain for lagging members.
    pub(super) fn apply_retention_hint(&mut self, hint: RetentionHint) {
        self.retention.needed = hint.oldest.unwrap_or(NOTHING_NEEDED);
        self.retention.needs_snapshot = match hint.needs_snapshot {
            0 => Vec::new(),
            bits => self.member_bits().filter(|(_, bit)| bits & bit != 0).map(|(id, _)| id).collect(),
        };
    }
}
