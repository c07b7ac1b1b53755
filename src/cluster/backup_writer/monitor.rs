//! Reports the health of the continuous backup through log messages and metrics.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Recorder;
use crate::backup::Segment;
use crate::base::systemd;
use crate::telemetry::metrics::Metrics;

/// A warning is logged when a write has not been backed up for this many seconds.
const LATE_SECONDS: i64 = 10;
/// Minimum interval between log messages about the same persistent problem.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Tracks the backup's progress and failures for metrics and log messages. Clones share their state.
#[derive(Clone)]
pub(crate) struct BackupMonitor {
    recorder: Arc<Recorder>,
    metrics: Metrics,
    /// Shared between the writer, maintenance and sampling threads. The lock is never held while accessing the target.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Timestamp of the oldest write that cannot be restored yet, because no full backup has followed the timeline's
    /// start or its last gap.
    without_full_backup_since: Option<i64>,
    /// Timestamp of the end of the newest segment. Set only while this member is the backup writer.
    saved_through: Option<i64>,
    /// When each kind of failure was last logged.
    logged: BTreeMap<&'static str, Instant>,
    /// When the warning that the backup is behind was last logged. `None` once the backup has caught up.
    warned: Option<Instant>,
}

impl BackupMonitor {
    pub fn new(recorder: Arc<Recorder>, metrics: Metrics) -> Self {
        metrics.backup_enabled.set(1);
        Self { recorder, metrics, state: Arc::default() }
    }

    pub fn report_failure(&self, what: &'static str, error: &dyn Display) {
        self.metrics.backup_failures.inc();
        let mut state = self.state.lock();
        if state.logged.get(what).is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            state.logged.insert(what, Instant::now());
            let hint = systemd::read_only_remedy(&error.to_string());
            tracing::warn!(%error, hint, "{what}");
        }
    }

    /// Records that this member has written `segment`. Must be called while the segment's entries are still in the
    /// buffer. `earlier` is the timeline that this cluster last used on this target.
    pub fn segment_saved(&self, segment: &Segment, earlier: Option<u64>) {
        if segment.starts_run() {
            self.set_has_full_backup(false);
            self.report_run(segment, earlier);
        }
        self.state.lock().saved_through = Some(segment.header.end.time);
    }

    fn report_run(&self, first: &Segment, earlier: Option<u64>) {
        let timeline = first.timeline;
        let origin = first.header.origin.as_ref();
        if first.number > 1 {
            self.metrics.backup_gaps.inc();
            tracing::warn!(
                timeline,
                "some restore points are missing from the backup; continuing with a new full backup"
            );
        } else if origin.is_some_and(|origin| origin.is_from_copy) {
            tracing::warn!(
                timeline,
                "started a backup timeline, because the data directory was copied or moved"
            );
        } else if origin.is_some_and(|origin| !origin.replaces.is_empty()) {
            tracing::info!(timeline, "started a backup timeline, after a restore or a forced start");
        } else if let Some(earlier) = earlier {
            self.metrics.backup_gaps.inc();
            tracing::warn!(
                timeline,
                earlier,
                "started a backup timeline, because the previous one is gone or has a different history; check \
                 that the target is mounted"
            );
        } else if timeline > 1 {
            tracing::warn!(
                timeline,
                revision = first.header.end.revision,
                "started a backup timeline next to a backup of different data; this is expected only for a \
                 restored or second cluster"
            );
        } else {
            tracing::info!(timeline, "started a backup timeline");
        }
    }

    pub fn set_has_full_backup(&self, has_full_backup: bool) {
        let oldest = || self.recorder.buffer.unsaved_since().unwrap_or_else(|| self.recorder.now().time);
        let since = &mut self.state.lock().without_full_backup_since;
        *since = (!has_full_backup).then(|| since.unwrap_or_else(oldest));
    }

    pub fn lacks_full_backup(&self) -> bool {
        self.state.lock().without_full_backup_since.is_some()
    }

    /// Forgets the time of the last save and whether a full backup is missing. Only the member that currently writes
    /// the backup reports these.
    pub fn resign(&self) {
        let state = &mut *self.state.lock();
        state.without_full_backup_since = None;
        state.saved_through = None;
    }

    /// Updates the backup gauges, and warns if the backup is behind. A member that cannot read the backup target does
    /// not learn what its peers have saved, so a monitoring alert on its lag must also check the peers' time of last
    /// save.
    pub fn sample(&self) {
        let unsaved_since = self.recorder.buffer.unsaved_since();
        let now = self.recorder.now().time;
        let state = &mut *self.state.lock();
        if let (Some(time), None) = (state.saved_through, state.without_full_backup_since) {
            self.metrics.backup_last_save.set(time / 1_000_000);
        }
        let since = [unsaved_since, state.without_full_backup_since].into_iter().flatten().min();
        let seconds = since.map_or(0, |since| now.saturating_sub(since).max(0) / 1_000_000);
        self.metrics.backup_unsaved_seconds.set(seconds);
        let is_behind = seconds >= LATE_SECONDS;
        if !is_behind && state.warned.take().is_some() {
            tracing::info!("the backup has caught up");
        } else if is_behind && state.warned.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!(
                oldest_unsaved_seconds = seconds,
                "the backup is behind, as far as this member knows"
            );
            state.warned = Some(Instant::now());
        }
    }
}
