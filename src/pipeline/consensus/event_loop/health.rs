//! The loop's part in `consensus/health`. It gathers the facts at each tick, exchanges reports with the other members,
//! and acts on the verdict: an unfit leader hands over, and an unfit follower lets the others campaign first. A
//! leader with `--avoid-leading` hands over, too.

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

/// The election timeouts between two attempts to hand over. Deletions, too, wait during each attempt.
const RETRY_TIMEOUTS: u32 = 2;

#[derive(Default)]
pub(super) struct LoopHealth {
    pub verdict: Verdict,
    store: HangDetector,
    apply: HangDetector,
    next_attempt: Option<Instant>,
    avoid_leading: AvoidLeading,
    /// What this member had applied at the last tick, and the followers that it could do without as the leader.
    applied: LogIndex,
    dispensable: Vec<MemberId>,
    /// The leader's report, if one has arrived since the last tick.
    leader_report: Option<LeaderReport>,
    leader_commit: LogIndex,
}

/// Adds the reports to heartbeats and their responses, counts refusals, and holds back the campaign of an unfit member.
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
                // The verdict is older than this turn, whose flush may have taken long.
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
            // Raft still gives up its leader, so that it votes for the others at once.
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
    /// Called for each message, also for the appends that this member drops. Raft caps the commit index in a heartbeat
    /// at what the follower has, so only an append shows how far behind this member is.
    pub(super) fn observe_leader_message(&mut self, message: &Message) {
        if message.from == self.node.leader().0 {
            self.health.leader_commit = self.health.leader_commit.max(LogIndex(message.commit));
            if message.get_msg_type() == MessageType::MsgHeartbeat {
                self.health.leader_report = Some(LeaderReport::of(message));
            }
        }
    }

    /// Called at each tick. After a long turn, the waiting messages come first: they may name another leader.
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
        // Only after the first of several waits in a row. Otherwise a leader whose every flush is slow would never
        // believe a report.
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

    /// Called at each tick. A running transfer is left alone, because `move-leader` may wait for it.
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

    /// Every handover because of a disk or of reluctance begins here, with one of `ready_successors`. Returns `false`
    /// during the pause after the previous attempt.
    pub(super) fn try_transfer(&mut self, to: MemberId, now: Instant) -> bool {
        let is_due = self.health.next_attempt <= Some(now);
        if is_due {
            self.health.next_attempt = Some(now + RETRY_TIMEOUTS * self.options.election_timeout);
            self.node.transfer_leadership(to);
        }
        is_due
    }

    /// What a leader that goes on has applied, and whether the others are a majority without this member.
    fn take_report(&mut self) -> Option<(LogIndex, bool)> {
        let (report, commit) = (self.health.leader_report.take()?, self.health.leader_commit);
        match report.progress {
            LeaderProgress::Applied(applied) => Some((applied, report.peers_have_quorum)),
            LeaderProgress::Blocked => None,
            // An entry that is committed, and is not in this log, proves both.
            LeaderProgress::Unreported => Some((commit, commit > self.node.last_entry().index)),
        }
    }

    fn disk_facts(&mut self) -> DiskFacts {
        let (progress, health) = (&self.progress, &mut self.health);
        // The store's thread waits for writes, and `apply` for reads.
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
