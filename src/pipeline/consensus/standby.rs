//! The state that the pipeline stages share on a standby: a permanent learner that runs with `--standby`. Raft treats a
//! standby as an ordinary learner.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::ids::MemberId;

#[derive(Debug, Default)]
pub(crate) struct StandbyState {
    /// This member's ID. Set only if it runs with `--standby`.
    pub(super) member: OnceLock<MemberId>,
    has_diverged: AtomicBool,
    /// A description of how the voters' raft log contradicts this member's, once consensus has detected that.
    conflict: watch::Sender<Option<String>>,
    /// The timings of read barriers. Locked before and after each barrier, and once per metrics scrape.
    barriers: Mutex<BarrierTimes>,
}

#[derive(Debug, Default)]
struct BarrierTimes {
    last_took: Duration,
    /// When the first read barrier after the last successful one started.
    waiting_since: Option<Instant>,
}

impl StandbyState {
    /// Marks this member as a standby. Called once, before the pipeline stages run.
    pub fn enable(&self, local_id: MemberId) {
        self.member.get_or_init(|| local_id);
    }

    /// Checks whether this standby's data differs from that of a majority of voters. The condition lasts until the
    /// member is wiped.
    pub fn has_diverged(&self) -> bool {
        self.has_diverged.load(Ordering::Acquire)
    }

    pub fn mark_diverged(&self) {
        self.has_diverged.store(true, Ordering::Release);
    }

    pub(super) fn report_conflict(&self, conflict: &str) {
        if self.conflict.borrow().is_none() {
            self.conflict.send_replace(Some(conflict.to_owned()));
        }
    }

    /// Waits until consensus detects that the voters' raft log contradicts this standby's, and returns the description.
    /// No read barrier succeeds after that.
    pub async fn conflict(&self) -> String {
        let mut conflicts = self.conflict.subscribe();
        let found = conflicts.wait_for(Option::is_some).await.expect("this state holds the sender");
        found.clone().unwrap_or_default()
    }

    pub fn barrier_started(&self, now: Instant) {
        self.barriers.lock().waiting_since.get_or_insert(now);
    }

    pub fn barrier_succeeded(&self, took: Duration) {
        *self.barriers.lock() = BarrierTimes { last_took: took, waiting_since: None };
    }

    /// Returns the standby's lag: the duration of the last read barrier, or the time spent waiting for one to succeed,
    /// whichever is longer. Heartbeats cannot show the lag, because a leader announces only a commit index that the
    /// recipient already has.
    pub fn lag(&self, now: Instant) -> Duration {
        let BarrierTimes { last_took, waiting_since } = *self.barriers.lock();
        last_took.max(now.saturating_duration_since(waiting_since.unwrap_or(now)))
    }
}
