//! Tells in the log and in metrics how the backup is doing. It has a thread of its own, because a target can hold the
//! other ones for ever.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::thread::{self, Builder};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::buffer::EntryBuffer;
use crate::archive::{Segment, records};
use crate::telemetry::metrics::Metrics;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A write that is unsaved for this many seconds gets a warning.
const LATE_SECONDS: i64 = 10;
/// A lasting fault is logged this often.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// See the module. Clones share their state.
#[derive(Clone)]
pub(super) struct BackupMonitor {
    buffer: Arc<EntryBuffer>,
    metrics: Metrics,
    /// A lock, held only to read or replace a field.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The time of the oldest write that cannot be restored, because its run has no base yet.
    without_base_since: Option<i64>,
    /// The last logged failure.
    logged: Option<(&'static str, Instant)>,
}

impl BackupMonitor {
    pub fn start(buffer: Arc<EntryBuffer>, metrics: Metrics) -> io::Result<Self> {
        metrics.internal().backup_enabled.set(1);
        let monitor = Self { buffer, metrics, state: Arc::default() };
        let own = monitor.clone();
        Builder::new().name("backup-monitor".to_owned()).spawn(move || own.run())?;
        Ok(monitor)
    }

    pub fn failed(&self, what: &'static str, error: &dyn Display) {
        self.metrics.backup_failures.inc();
        let mut state = self.state.lock();
        if state.logged.is_none_or(|(logged, at)| logged != what || at.elapsed() >= LOG_INTERVAL) {
            state.logged = Some((what, Instant::now()));
            tracing::warn!(%error, "{what}");
        }
    }

    /// This member has written a segment, whose entries are still in the buffer.
    pub fn saved(&self, segment: &Segment) {
        if !segment.begins_run() {
            return;
        }
        self.set_has_base(false);
        let timeline = segment.timeline;
        if segment.number == 1 {
            tracing::info!(timeline, "began a timeline of the backup");
        } else {
            self.metrics.backup_gaps.inc();
            tracing::warn!(
                timeline,
                "some moments are missing from the backup; it continues with a new base"
            );
        }
    }

    /// The target no longer has the newest segment.
    pub fn lost(&self, timeline: u64) {
        self.metrics.backup_gaps.inc();
        tracing::warn!(
            timeline,
            "the newest segment of the backup is gone; check that the target is mounted"
        );
    }

    pub fn set_has_base(&self, has_base: bool) {
        let oldest = || self.buffer.unsaved_since().unwrap_or_else(records::now);
        let since = &mut self.state.lock().without_base_since;
        *since = (!has_base).then(|| since.unwrap_or_else(oldest));
    }

    fn run(self) {
        let mut warned: Option<Instant> = None;
        while !self.buffer.is_closed() {
            let without_base_since = self.state.lock().without_base_since;
            let since = [self.buffer.unsaved_since(), without_base_since].into_iter().flatten().min();
            let seconds = since.map_or(0, |since| records::now().saturating_sub(since).max(0) / 1_000_000);
            self.metrics.backup_unsaved_seconds.set(seconds);
            if seconds < LATE_SECONDS && warned.take().is_some() {
                tracing::info!("the backup has caught up");
            } else if seconds >= LATE_SECONDS && warned.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                tracing::warn!(oldest_unsaved_seconds = seconds, "the backup is behind");
                warned = Some(Instant::now());
            }
            thread::park_timeout(SAMPLE_INTERVAL);
        }
    }
}
