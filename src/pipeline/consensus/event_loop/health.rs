//! Connects the event loop to the rules in `consensus/health`. On each tick, the loop evaluates this member's disk
//! health, exchanges health reports with its peers, and acts on the result. If its disk is full, failing or stalled
//! (*degraded*), a leader transfers leadership, and a follower lets other members campaign first. A leader with
//! `--avoid-leading` also transfers leadership.

use std::time::Instant;

use raft::eraftpb::{Message, MessageType};

use super::super::extensions::{DiskLatencies, FollowerReport, LeaderProgress, LeaderReport};
use super::super::health::{AvoidLeading, DiskFacts, DiskHealth, Verdict};
use super::super::node::{Network, RefusalLog};
use super::super::stall_detector::StallDetector;
use super::{Loop, Transport};
use crate::base::ids::{LogIndex, MemberId};
use crate::storage::HangDetector;
use crate::storage::wal::Shortage;

/// The minimum number of election timeouts between two leadership transfer attempts. Each attempt blocks all writes,
/// including the deletions that would free space.
const RETRY_TIMEOUTS: u32 = 2;

#[derive(Default)]
pub(super) struct LoopHealth {
    pub verdict: Verdict,
    store: HangDetector,
    apply: HangDetector,
    next_attempt: Option<Instant>,
    avoid_leading: AvoidLeading,
    /// This member's applied index at the last tick, which its heartbeats report.
    applied: LogIndex,
    /// The followers with a full, failing or stalled disk that this leader's quorum did not need at the last tick.
    dispensable: Vec<MemberId>,
    /// The health report from the leader's latest heartbeat, if one has arrived since the last tick.
    leader_report: Option<LeaderReport>,
    leader_commit: LogIndex,
}

/// Wraps the transport to add health reports to heartbeats and their responses, count refused proposals, and suppress
/// this member's pre-votes while it has a full, failing or stalled disk.
pub(super) struct ReportingNetwork<'a> {
    pub transport: &'a mut dyn Transport,
    pub health: &'a LoopHealth,
    pub stall_detector: &'a StallDetector,
    pub disks: DiskLatencies,
    pub avoids_leading: bool,
    pub refusals: &'a mut RefusalLog,
}

impl Network for ReportingNetwork<'_> {
    fn send(&mut self, mut message: Message) {
        let LoopHealth { verdict, applied, dispensable, .. } = self.health;
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse if !self.refusals.count(&message) => {
                // Report a disk health of `Slow` or worse if this loop iteration has stalled, because the health was
                // last evaluated before the iteration's fsync.
                let best = self.stall_detector.stalled_for().map_or(DiskHealth::Good, |_| DiskHealth::Slow);
                let (disk_health, avoids_leading) = (verdict.disk_health.max(best), self.avoids_leading);
                FollowerReport { disk_health, disks: self.disks, avoids_leading }.add_to(&mut message);
            }
            MessageType::MsgHeartbeat => {
                let progress = if verdict.is_progressing {
                    LeaderProgress::Applied(*applied)
                } else {
                    LeaderProgress::Blocked
                };
                let peers_have_quorum = dispensable.contains(&MemberId(message.to));
                LeaderReport { progress, peers_have_quorum }.add_to(&mut message);
            }
            // Drop the pre-vote request of a member with a full, failing or stalled disk. Raft has still forgotten its
            // leader, so this member votes for another candidate immediately.
            MessageType::MsgRequestPreVote if verdict.defers_campaign => return,
            _ => {}
        }
        self.transport.send(message);
    }

    fn send_buffered(&mut self) {
        self.transport.send_buffered();
    }
}

impl Loop {
    /// Records the leader's commit index and health report from a message. Must see every message, including appends
    /// that this member drops: raft caps a heartbeat's commit index at what the follower has, so only appends show how
    /// far behind this member is.
    pub(super) fn observe_leader_message(&mut self, message: &Message) {
        if message.from == self.node.leader().0 {
            self.health.leader_commit = self.health.leader_commit.max(LogIndex(message.commit));
            if message.get_msg_type() == MessageType::MsgHeartbeat {
                self.health.leader_report = Some(LeaderReport::of(message));
            }
        }
    }

    /// Evaluates this member's health on each tick, and transfers leadership if a disk fault or stall calls for it.
    /// After a stalled iteration, waiting messages are handled first, because they may announce a new leader.
    pub(super) fn check_health(&mut self, now: Instant) {
        let (disks, leader_report, applied) =
            (self.disk_facts(), self.take_report(), self.progress.applied().index);
        let verdict = self.progress.health.update(now, applied, |record| {
            let facts = &mut record.facts;
            (facts.disks, facts.is_learner) = (disks, self.node.is_learner());
            facts.apply_is_behind = self.intake.is_behind();
            if self.node.leader() != MemberId(0) {
                facts.had_leader_at = facts.now;
            }
            if self.node.is_leader() {
                record.forget_leader();
            } else if let Some((applied, peers_have_quorum)) = leader_report {
                record.record_leader_report(applied, peers_have_quorum);
            }
        });
        // After the loop has stalled on its disk, distrust the followers' disk health reports, but only for the first
        // of consecutive stalls. A leader whose every fsync is slow would otherwise never trust a report, and never
        // find a successor.
        if disks.loop_stalled && !self.health.verdict.should_transfer {
            self.node.mark_reports_slow();
        }
        (self.health.verdict, self.health.applied) = (verdict, applied);
        self.health.dispensable =
            if verdict.disk_health.is_degraded() { Vec::new() } else { self.node.dispensable_followers() };
        *self.progress.reported_disk_health.lock() = self.node.reported_disk_health().collect();
        if verdict.should_transfer
            && let Some(&(to, _)) = self.node.ready_successors(DiskHealth::Unknown).first()
            && self.try_transfer(to, now)
        {
            let to = format!("{:x}", to.0);
            tracing::warn!(to, "a disk fault is blocking this leader: transferring leadership");
        }
    }

    /// Transfers leadership if this leader has `--avoid-leading` and a successor qualifies. Runs on each tick. Does not
    /// interrupt a transfer in progress, because `move-leader` may be waiting for it.
    pub(super) fn check_avoid_leading(&mut self, now: Instant) {
        if !self.node.avoids_leading() || !self.node.is_leader() {
            return;
        }
        let (ready, timeout) = (self.node.preferred_successors(), self.options.election_timeout);
        if let Some(to) = self.health.avoid_leading.choose(&ready, self.node.term(), now, timeout)
            && !self.node.is_transferring()
            && self.try_transfer(to, now)
        {
            self.health.avoid_leading.start_cooldown(now, timeout);
            let to = format!("{:x}", to.0);
            tracing::info!(to, "this member has --avoid-leading: transferring leadership");
        }
    }

    /// Starts a leadership transfer to `to`, which must be one of `ready_successors`. All transfers caused by a disk or
    /// by `--avoid-leading` start here. Returns `false`, without starting one, during the cooldown after the previous
    /// attempt.
    pub(super) fn try_transfer(&mut self, to: MemberId, now: Instant) -> bool {
        let is_due = self.health.next_attempt <= Some(now);
        if is_due {
            self.health.next_attempt = Some(now + RETRY_TIMEOUTS * self.options.election_timeout);
            self.node.transfer_leadership(to);
        }
        is_due
    }

    /// Consumes the health report from the leader's latest heartbeat. Returns the leader's applied index, and whether
    /// the other voters form a majority without this member. Returns `None` if there is no new report or the leader is
    /// blocked on its store.
    fn take_report(&mut self) -> Option<(LogIndex, bool)> {
        let (report, commit) = (self.health.leader_report.take()?, self.health.leader_commit);
        match report.progress {
            LeaderProgress::Applied(applied) => Some((applied, report.peers_have_quorum)),
            LeaderProgress::Blocked => None,
            // If the leader does not report its applied index, use its commit index instead. A committed entry that
            // this member lacks also proves that its peers form a majority.
            LeaderProgress::Unreported => Some((commit, commit > self.node.last_entry().index)),
        }
    }

    fn disk_facts(&mut self) -> DiskFacts {
        let (progress, health) = (&self.progress, &mut self.health);
        // Watch both threads for stalls: the store thread blocks on disk writes, and `apply` on disk reads.
        let awaited = self.intake.awaited_after(progress.applied().index).map(|index| index.0);
        let writing = health.store.tick(&progress.store_thread, progress.store_thread.current_task());
        let applying = health.apply.tick(&progress.apply_thread, awaited);
        self.disks.sample_store(progress.store_thread.current_task().is_some(), applying > 0);
        let wal_shortage = self.node.log_shortage();
        progress.set_wal_full(wal_shortage == Some(Shortage::Full));
        let stall = self.stalled.take();
        if let Some(milliseconds) = stall.map(|time| time.as_millis()) {
            tracing::warn!(milliseconds, "consensus stalled longer than an election timeout: slow disk?");
        }
        DiskFacts {
            store_is_full: progress.disk_full(),
            wal_shortage,
            store_wait: self.options.tick.saturating_mul(writing.max(applying)),
            loop_stalled: stall.is_some(),
            slow_disk: self.disks.fault(),
            ..DiskFacts::default()
        }
    }
}
