//! Automatic compaction, which retains either a number of revisions or the revisions of a time period.
//! `--compact-when-full` also retains a period, but compacts only while the store is nearly full and history takes up
//! much of it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::base::ids::Revision;
use crate::config::AutoCompaction;
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::command::{Command, Kind, Rejection};
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb::CompactionRequest;

/// How often automatic compaction in revision mode checks whether a compaction is due.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
const HOUR: Duration = Duration::from_hours(1);
/// `--compact-when-full` compacts only if the store uses more than this percentage of the quota.
const NEARLY_FULL_PERCENT: u64 = 80;
/// `--compact-when-full` compacts only if key history takes at least this percentage of the quota. Compacting a store
/// that is full of live keys would gain nothing, and would force lagging watchers to list again.
const HISTORY_PERCENT: u64 = 10;

/// Decides when to compact, and at which revision, from the revisions seen over time. The caller passes the time.
struct Schedule {
    retention: AutoCompaction,
    samples: VecDeque<(Instant, Revision)>,
    compacted: Revision,
    next_due: Instant,
}

impl Schedule {
    fn new(retention: AutoCompaction, now: Instant) -> Self {
        let first_delay = match retention {
            AutoCompaction::Periodic(period) => period,
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        };
        Self { retention, samples: VecDeque::new(), compacted: Revision(0), next_due: now + first_delay }
    }

    /// Returns how often to check whether a compaction is due. In periodic mode, that is ten times between two
    /// compactions.
    fn check_interval(&self) -> Duration {
        match self.retention {
            AutoCompaction::Periodic(period) => (period.min(HOUR) / 10).max(Duration::from_millis(10)),
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// Records the current revision. Returns the revision to compact at, if a compaction is due.
    fn check(&mut self, now: Instant, current: Revision) -> Option<Revision> {
        let target = match self.retention {
            AutoCompaction::Revision(retention) => Revision(current.0 - retention),
            AutoCompaction::Periodic(period) => {
                self.samples.push_back((now, current));
                let is_old = |(at, _): &(Instant, Revision)| *at + period <= now;
                while self.samples.get(1).is_some_and(is_old) {
                    self.samples.pop_front();
                }
                self.samples
                    .front()
                    .filter(|sample| is_old(sample))
                    .map_or(Revision(0), |(_, revision)| *revision)
            }
        };
        (now >= self.next_due && target.0 > 0 && target > self.compacted).then_some(target)
    }

    /// Records a successful compaction at `revision`, which `check` returned at time `checked_at`. Until this is
    /// called, every `check` reports that a compaction is due.
    fn record_compaction(&mut self, checked_at: Instant, revision: Revision) {
        self.compacted = revision;
        if let AutoCompaction::Periodic(period) = self.retention {
            self.next_due = checked_at + period.min(HOUR);
        }
    }
}

/// The store's size in bytes, and the progress of its last compaction.
struct StoreUsage {
    in_use: u64,
    live: u64,
    compacted: Revision,
    /// The store has finished removing compacted history up to this revision.
    swept_through: Revision,
}

impl StoreUsage {
    /// Checks whether `--compact-when-full` should compact at revision `at`. It never does while the previous
    /// compaction is still removing history. A snapshot or a backup can delay that removal, and another compaction
    /// would not speed it up.
    fn needs_compaction(&self, at: Revision, quota_bytes: u64) -> bool {
        self.in_use > quota_bytes / 100 * NEARLY_FULL_PERCENT
            && self.in_use.saturating_sub(self.live) >= quota_bytes / 100 * HISTORY_PERCENT
            && self.swept_through >= self.compacted
            && at > self.compacted
    }
}

/// Runs automatic compaction until the future is dropped. Only the leader proposes compactions.
pub async fn run(retention: AutoCompaction, reader: Reader, consensus: Handle) {
    let mut schedule = Schedule::new(retention, now());
    let mut ticks = tokio::time::interval(schedule.check_interval());
    loop {
        ticks.tick().await;
        let checked_at = now();
        let Some(revision) = schedule.check(checked_at, reader.revision()) else {
            continue;
        };
        if consensus.status().is_leader && compact(&consensus, revision).await {
            schedule.record_compaction(checked_at, revision);
        }
    }
}

/// Runs `--compact-when-full` until the future is dropped. Only the leader compacts, but followers also record
/// revisions, so that a new leader can compact immediately.
pub(crate) async fn run_when_full(
    retention: Duration,
    quota_bytes: u64,
    reader: Reader,
    consensus: Handle,
    swept_through: watch::Receiver<Revision>,
) {
    let mut schedule = Schedule::new(AutoCompaction::Periodic(retention), now());
    let mut ticks = tokio::time::interval(schedule.check_interval());
    loop {
        ticks.tick().await;
        let current = reader.revision();
        let Some(revision) = schedule.check(now(), current) else { continue };
        let store = StoreUsage {
            // Read the compaction's progress before the size, which stays too high until the compacted history has been
            // removed.
            swept_through: *swept_through.borrow(),
            in_use: reader.sizes().in_use,
            live: reader.live_bytes_in_use(),
            compacted: reader.compacted(),
        };
        if consensus.status().is_leader && store.needs_compaction(revision, quota_bytes) {
            tracing::info!(
                bytes_in_use = store.in_use,
                quota_bytes,
                "compacting early, because the store is nearly full"
            );
            compact(&consensus, revision).await;
        }
    }
}

/// Proposes a compaction at `revision`. Returns `true` if it succeeded or the revision was already compacted.
async fn compact(consensus: &Handle, revision: Revision) -> bool {
    let request = CompactionRequest { revision: revision.0, physical: false };
    let command: Command = Kind::Compact(request).into();
    match consensus.propose(command).await {
        Ok(_) => tracing::info!(%revision, "automatic compaction started"),
        Err(ConsensusError::Rejected(Rejection::Compacted)) => {}
        Err(error) => {
            tracing::warn!(%revision, %error, "automatic compaction failed");
            return false;
        }
    }
    true
}

/// Returns the time on tokio's clock, which tests can control.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_compaction_needs_a_nearly_full_store_with_history() {
        let nearly_full =
            StoreUsage { in_use: 801, live: 701, compacted: Revision(5), swept_through: Revision(5) };
        let is_due = |store: StoreUsage| store.needs_compaction(Revision(9), 1000);
        assert!(!is_due(StoreUsage { in_use: 800, live: 0, ..nearly_full }), "it has room");
        assert!(!is_due(StoreUsage { in_use: 990, live: 891, ..nearly_full }), "it is full of live keys");
        assert!(
            !is_due(StoreUsage { live: 900, ..nearly_full }),
            "the store has not written the newest keys"
        );
        assert!(
            !is_due(StoreUsage { swept_through: Revision(4), ..nearly_full }),
            "a compaction is unfinished"
        );
        assert!(!nearly_full.needs_compaction(Revision(5), 1000), "all history is too young");
        assert!(is_due(nearly_full));
    }

    #[test]
    fn periodic_mode_retains_a_full_period() {
        let start = Instant::now();
        let mut schedule = Schedule::new(AutoCompaction::Periodic(Duration::from_secs(600)), start);
        assert_eq!(schedule.check_interval(), Duration::from_secs(60));
        let mut compactions = Vec::new();
        for minute in 0..=30u32 {
            let (now, revision) =
                (start + Duration::from_secs(60) * minute, Revision(i64::from(minute) * 10 + 1));
            if let Some(at) = schedule.check(now, revision) {
                schedule.record_compaction(now, at);
                compactions.push((minute, at.0));
            }
        }
        assert_eq!(compactions, [(10, 1), (20, 101), (30, 201)]);
    }

    /// As in etcd, a failed compaction is retried at the next check, not in the next period. A new leader also compacts
    /// at its next check.
    #[test]
    fn a_failed_compaction_is_repeated_soon() {
        let start = Instant::now();
        let mut schedule = Schedule::new(AutoCompaction::Periodic(HOUR), start);
        assert_eq!(schedule.check(start, Revision(5)), None);
        let due = start + HOUR;
        assert_eq!(schedule.check(due, Revision(50)), Some(Revision(5)));
        let again = due + schedule.check_interval();
        assert_eq!(schedule.check(again, Revision(60)), Some(Revision(5)));
        schedule.record_compaction(again, Revision(5));
        assert_eq!(schedule.check(again + schedule.check_interval(), Revision(70)), None);
    }

    #[test]
    fn revision_mode_retains_the_last_revisions() {
        let start = Instant::now();
        let mut schedule = Schedule::new(AutoCompaction::Revision(100), start);
        assert_eq!(schedule.check(start, Revision(500)), None);
        let later = start + REVISION_INTERVAL;
        assert_eq!(schedule.check(later, Revision(50)), None);
        assert_eq!(schedule.check(later, Revision(500)), Some(Revision(400)));
        schedule.record_compaction(later, Revision(400));
        assert_eq!(schedule.check(later + REVISION_INTERVAL, Revision(500)), None);
        assert!(schedule.samples.is_empty(), "nothing would ever remove these");
    }
}
