//! Decides whether this member is fit to lead, and acts on that. An unfit leader hands over, and an unfit follower lets
//! the others campaign first. Leadership goes only to a member that reports a better state, so it does not circle when
//! all disks have a fault. The constants count election timeouts.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::super::disk_fault::{DiskFault, MIN_HANG_TIME};
use super::super::node::{Fitness, Network, RefusalLog};
use super::leader_report::OwnReport;
use super::slow_disk::DiskComparison;
use super::{Loop, Transport};
use crate::base::ids::MemberId;
use crate::storage::HangDetector;
use crate::storage::wal::Shortage;

/// The store hangs if it holds up one piece of work this long, and for `MIN_HANG_TIME`.
const HANG_TIMEOUTS: u32 = 5;
/// A member is strained this long after a fault, which may return. An unfit leader waits as long for a better successor.
const RECOVERY_TIMEOUTS: u32 = 10;
/// The time between two attempts to hand over. Deletions, too, wait during each attempt.
const RETRY_TIMEOUTS: u32 = 2;
/// An unfit member campaigns after this time without a leader. It may be the only one that has all entries.
const RESTRAINT_TIMEOUTS: u32 = 2;

#[derive(Default)]
pub(super) struct OwnFitness {
    level: Fitness,
    store: HangDetector,
    apply: HangDetector,
    strained_until: Option<Instant>,
    leads_unfit_since: Option<Instant>,
    next_attempt: Option<Instant>,
    leaderless_since: Option<Instant>,
    lets_others_campaign: bool,
}

/// Adds this member's fitness and disk times to its responses, and its report to its heartbeats. It also counts
/// refusals, and holds back the campaign of an unfit member.
pub(super) struct ReportingNetwork<'a> {
    pub transport: &'a mut dyn Transport,
    pub fitness: &'a OwnFitness,
    pub report: &'a OwnReport,
    pub refusals: &'a mut RefusalLog,
    pub disks: &'a DiskComparison,
}

impl Network for ReportingNetwork<'_> {
    fn send(&mut self, mut message: Message) {
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse if message.reject => self.refusals.count(&message),
            MessageType::MsgHeartbeatResponse => {
                self.fitness.level.add_to(&mut message);
                // For an earlier release, a time means that this member is fit.
                if self.fitness.level == Fitness::Fit {
                    self.disks.add_to(&mut message);
                }
            }
            MessageType::MsgHeartbeat => self.report.add_to(&mut message),
            // Raft still gives up its leader, so that it votes for the others at once.
            MessageType::MsgRequestPreVote if self.fitness.lets_others_campaign => return,
            _ => {}
        }
        self.transport.send(message);
    }

    fn send_buffered(&mut self) {
        self.transport.send_buffered();
    }
}

impl OwnFitness {
    pub fn is_unfit(&self) -> bool {
        self.level >= Fitness::Unfit
    }
}

impl Loop {
    /// Called at each tick.
    pub(super) fn check_fitness(&mut self, now: Instant) {
        let (timeout, [writing, applying]) = (self.options.election_timeout, self.times_held_up_by_store());
        self.disks.sample_store(self.progress.store_thread.piece().is_some(), !applying.is_zero());
        let held_up = writing.max(applying);
        let fault = self.find_fault(held_up);
        self.publish_fault(fault);
        let stops_apply = fault == Some(DiskFault::StoreHangs) && applying >= timeout;
        self.progress.apply_is_held_up.store(stops_apply, Ordering::Relaxed);
        let own = &mut self.fitness;
        if fault.is_some() {
            own.strained_until = Some(now + RECOVERY_TIMEOUTS * timeout);
        }
        // If a shared disk hangs, the followers are strained before the leader is unfit.
        let is_strained = held_up >= timeout || self.intake.is_behind() || own.strained_until > Some(now);
        own.level = match fault {
            Some(DiskFault::StoreFull) => Fitness::Full,
            Some(fault) if fault.stops_writes() => Fitness::Unfit,
            _ if is_strained => Fitness::Strained,
            _ => Fitness::Fit,
        };
        let (is_unfit, is_leaderless) = (own.is_unfit(), self.node.leader() == MemberId(0));
        let leaderless = lasted(&mut own.leaderless_since, is_leaderless, now).unwrap_or_default();
        own.lets_others_campaign = is_unfit && leaderless < RESTRAINT_TIMEOUTS * timeout;
        if let Some(time) = lasted(&mut own.leads_unfit_since, is_unfit && self.node.is_leader(), now) {
            let worst = if time < RECOVERY_TIMEOUTS * timeout { Fitness::Unknown } else { Fitness::Strained };
            if let Some(to) = self.transfer_to_best(worst, now) {
                tracing::warn!(to = format!("{:x}", to.0), "this leader is unfit: transferring leadership");
            }
        }
    }

    /// Transfers the leadership after an iteration longer than the election timeout, because the next flush may stall,
    /// too. The messages of other members are handled first: they may have elected another leader.
    pub(super) fn transfer_after_stall(&mut self, now: Instant) {
        let Some(took) = self.stalled.take() else { return };
        let milliseconds = took.as_millis();
        if !self.node.is_leader() {
            tracing::warn!(milliseconds, "consensus stalled longer than an election timeout: slow disk?");
        } else if let Some(to) = self.transfer_to_best(Fitness::Strained, now) {
            let to = format!("{:x}", to.0);
            tracing::warn!(milliseconds, to, "leader stalled, slow disk? Transferring leadership");
        }
    }

    fn transfer_to_best(&mut self, worst: Fitness, now: Instant) -> Option<MemberId> {
        let best = self.node.ready_successors(worst).first().copied();
        best.filter(|to| self.try_transfer(*to, now))
    }

    /// Every handover because of a disk begins here, with one of `ready_successors`. Returns `false` during the pause
    /// after the previous attempt.
    pub(super) fn try_transfer(&mut self, to: MemberId, now: Instant) -> bool {
        let is_due = self.fitness.next_attempt <= Some(now);
        if is_due {
            self.fitness.next_attempt = Some(now + RETRY_TIMEOUTS * self.options.election_timeout);
            self.node.transfer_leadership(to);
        }
        is_due
    }

    /// The store's thread waits for writes, and `apply` for reads.
    fn times_held_up_by_store(&mut self) -> [Duration; 2] {
        let progress = &self.progress;
        let applying = self.intake.awaited_after(progress.applied().index).map(|index| index.0);
        let store = self.fitness.store.tick(&progress.store_thread, progress.store_thread.piece());
        let apply = self.fitness.apply.tick(&progress.apply_thread, applying);
        [store, apply].map(|ticks| self.options.tick.saturating_mul(ticks))
    }

    fn find_fault(&mut self, held_up: Duration) -> Option<DiskFault> {
        let shortage = self.node.log_shortage();
        self.progress.set_log_full(shortage == Some(Shortage::Full));
        let hang_time = MIN_HANG_TIME.max(HANG_TIMEOUTS * self.options.election_timeout);
        match shortage {
            _ if self.progress.disk_full() => Some(DiskFault::StoreFull),
            Some(Shortage::Full) => Some(DiskFault::LogFull),
            Some(Shortage::Failing) => Some(DiskFault::LogFails),
            None if held_up >= hang_time => Some(DiskFault::StoreHangs),
            None => self.disks.fault(),
        }
    }

    fn publish_fault(&self, fault: Option<DiskFault>) {
        *self.progress.reported_fitness.lock() = self.node.reported_fitness().collect();
        let before = std::mem::replace(&mut *self.progress.disk_fault.lock(), fault);
        if fault != before {
            DiskFault::log_change(fault);
        }
    }
}

/// How long a condition has held without a break.
fn lasted(since: &mut Option<Instant>, holds: bool, now: Instant) -> Option<Duration> {
    *since = holds.then(|| since.unwrap_or(now));
    since.map(|since| now - since)
}
