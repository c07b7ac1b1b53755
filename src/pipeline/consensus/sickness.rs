//! Decides whether this member is *sick*: it cannot keep up with its cluster, so its clients are better off at another
//! member. `api/rpc/sick_member` then sends them away. Raft is not affected.
//!
//! A member is sick if it has not applied what the leader had applied a few seconds ago, whatever the cause. A load
//! that holds up the leader as well therefore makes nobody sick. Two cases cannot wait for that comparison:
//!
//! - While the loop waits for the disk of the log, it does not hear the leader. It applies nothing either, so it is
//!   sick, even if the logs of the others hang, too.
//! - An unfit member will soon stop applying entries, and the writes that wait for it then would time out. So it is sick
//!   as soon as the leader says that the other members are a healthy majority.
//!
//! A working leader is never sick. Nor is a member that has long been without a leader, because it knows of no better
//! member.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::{DiskFault, Progress};
use crate::base::ids::LogIndex;

/// A member may be behind for this many checks, and for `MIN_PATIENCE`. Checks are counted instead of time, so that a
/// paused process does not wake up sick.
const PATIENCE_CHECKS: usize = 3;
const MIN_PATIENCE: Duration = Duration::from_secs(3);
/// Stands for the leader's progress while the loop stalls.
const UNHEARD: LogIndex = LogIndex(u64::MAX);

/// The facts that the loop publishes, and the verdict of the [`SicknessCheck`].
#[derive(Debug, Default)]
pub(crate) struct Sickness {
    leader_applied: AtomicU64,
    is_unfit_and_spared: AtomicBool,
    news: Notify,
    /// Each request reads this copy of `signal`, which needs no lock.
    is_sick: AtomicBool,
    signal: watch::Sender<bool>,
}

/// Reaches the verdict. It runs outside the loop, because the loop may hang.
pub(crate) struct SicknessCheck {
    patience_checks: usize,
    /// What the leader had applied at the last checks. The newest is first.
    leader_applied: VecDeque<LogIndex>,
    checks_without_leader: usize,
    is_behind: bool,
}

impl Sickness {
    pub fn is_sick(&self) -> bool {
        self.is_sick.load(Ordering::Relaxed)
    }

    /// Its value is `is_sick`.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.signal.subscribe()
    }

    /// Returns when the verdict should not wait for the next check.
    pub async fn news(&self) {
        self.news.notified().await;
    }

    /// Called by the loop at each tick.
    pub(super) fn report(&self, leader_applied: LogIndex, is_unfit_and_spared: bool) {
        self.leader_applied.store(leader_applied.0, Ordering::Relaxed);
        if self.is_unfit_and_spared.swap(is_unfit_and_spared, Ordering::Relaxed) != is_unfit_and_spared {
            self.news.notify_one();
        }
    }
}

impl Progress {
    /// Why this member is sick, for people.
    pub(crate) fn cause_of_sickness(&self) -> String {
        let stall = self.stall_detector.stalled_for().map(|_| DiskFault::LogHangs);
        let fault = self.disk_fault().or(stall);
        fault.map_or_else(|| "this member is behind the leader".to_owned(), |fault| fault.to_string())
    }
}

impl SicknessCheck {
    /// `interval` is the time between two calls of `measure`.
    pub fn new(interval: Duration) -> Self {
        let patience_checks = PATIENCE_CHECKS.max(MIN_PATIENCE.div_duration_f64(interval).ceil() as usize);
        let leader_applied = vec![LogIndex(0); patience_checks + 1].into();
        Self { patience_checks, leader_applied, checks_without_leader: 0, is_behind: false }
    }

    pub fn measure(&mut self, progress: &Progress) {
        let stalls = progress.stall_detector.stalled_for().is_some();
        let is_leaderless = !stalls && !progress.has_leader();
        self.checks_without_leader = if is_leaderless { self.checks_without_leader + 1 } else { 0 };
        let heard = LogIndex(progress.sickness.leader_applied.load(Ordering::Relaxed));
        self.compare(progress.applied().index, if stalls { UNHEARD } else { heard });
    }

    pub fn publish(&self, progress: &Progress) {
        let sickness = &progress.sickness;
        let follows = !progress.status().is_leader && self.checks_without_leader < self.patience_checks;
        let is_sick = follows && (self.is_behind || sickness.is_unfit_and_spared.load(Ordering::Relaxed));
        if sickness.is_sick.swap(is_sick, Ordering::Relaxed) == is_sick {
            return;
        }
        sickness.signal.send_replace(is_sick);
        if is_sick {
            let cause = progress.cause_of_sickness();
            tracing::warn!(cause, "this member cannot keep up, and sends its clients to the other members");
        } else {
            tracing::info!("this member accepts clients again");
        }
    }

    fn compare(&mut self, applied: LogIndex, leader_applied: LogIndex) {
        // A member that is behind recovers only when it has what the leader had at the last check. With one threshold
        // for both directions, it would send its clients away and take them back again and again.
        let is_still_behind = self.is_behind && applied < self.leader_applied[0].min(leader_applied);
        self.leader_applied.pop_back();
        self.leader_applied.push_front(leader_applied);
        // A stall has lasted for one interval when it is first seen, so it needs one check less.
        let hangs = self.leader_applied.iter().take(self.patience_checks).all(|index| *index == UNHEARD);
        self.is_behind = is_still_behind || hangs || self.leader_applied.iter().all(|index| applied < *index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character for each second, with what this member and the leader have applied. `B` means behind.
    fn verdicts<const N: usize>(own: [u64; N], leader: [u64; N]) -> String {
        let mut check = SicknessCheck::new(Duration::from_secs(1));
        let verdict = |(own, leader)| {
            check.compare(LogIndex(own), LogIndex(leader));
            if check.is_behind { 'B' } else { '.' }
        };
        own.into_iter().zip(leader).map(verdict).collect()
    }

    #[test]
    fn a_member_that_always_trails_a_little_is_not_behind() {
        assert_eq!(verdicts([0, 0, 10, 20, 30, 40], [10, 20, 30, 40, 50, 60]), "......");
    }

    #[test]
    fn a_member_returns_when_it_has_come_close() {
        assert_eq!(verdicts([0, 1, 2, 3, 30, 50], [10, 20, 30, 40, 50, 60]), "...BB.");
    }

    #[test]
    fn only_a_long_stall_counts_and_the_member_must_then_catch_up() {
        let stall = UNHEARD.0;
        assert_eq!(verdicts([5, 5, 5, 9, 9, 9], [stall, stall, 9, 9, 9, 9]), "......");
        assert_eq!(verdicts([5, 5, 5, 6, 7, 9], [stall, stall, stall, 9, 9, 9]), "..BBB.");
        assert_eq!(verdicts([5, 5, 5, 5], [stall, stall, stall, 5]), "..B.");
    }
}
