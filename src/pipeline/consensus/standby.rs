//! The state of `--standby` that the stages share. Raft treats a standby as an ordinary learner.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::ids::MemberId;

#[derive(Debug, Default)]
pub(crate) struct StandbyState {
    /// This member, if it has the flag.
    pub(super) member: OnceLock<MemberId>,
    has_diverged: AtomicBool,
    /// How the voters' log contradicts this member's, once consensus has found that.
    conflict: watch::Sender<Option<String>>,
    /// Behind a lock, which is taken around each barrier and once per scrape.
    barriers: Mutex<BarrierTimes>,
}

#[derive(Debug, Default)]
struct BarrierTimes {
    last_took: Duration,
    /// The start of the first barrier since the last successful one.
    waiting_since: Option<Instant>,
}

impl StandbyState {
    /// Called once, before the stages run.
    pub fn enable(&self, local_id: MemberId) {
        self.member.get_or_init(|| local_id);
    }

    /// Whether a majority of the voters has other data. This lasts until the member is wiped.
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

    /// Waits until consensus has given up on the voters, and returns why. No read barrier succeeds after that.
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

    /// How long the last read barrier took, or how long none has succeeded. Heartbeats cannot show the lag, because a
    /// leader only announces the commit index that the receiver already has.
    pub fn lag(&self, now: Instant) -> Duration {
        let BarrierTimes { last_took, waiting_since } = *self.barriers.lock();
        last_took.max(now.saturating_duration_since(waiting_since.unwrap_or(now)))
    }
}
