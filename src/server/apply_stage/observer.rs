//! Records what the apply stage does, without affecting the result. The observer feeds the per-command metrics, the
//! alarm log messages, the continuous backup and the audit log.

use std::time::Instant;

use prometheus::{Histogram, HistogramVec};

use super::AlarmLog;
use crate::base::ids::{LogIndex, MemberId, Revision};
use crate::cluster::backup_writer::{BackupWriter, BatchStamp};
use crate::pipeline::apply::{Applier, CommandObserver};
use crate::state::command::{self, Command, CommandResult};
use crate::telemetry::audit::AppliedChanges;

pub struct StageObserver {
    pub(super) backup: Option<BackupWriter>,
    pub(super) audit: Option<Box<AppliedChanges>>,
    alarm_log: AlarmLog,
    apply_seconds: HistogramVec,
    /// When the current command started: at the end of the previous command, or at the start of the apply batch.
    command_started: Instant,
    /// The name and success of the batch's previous command, with their histogram. Consecutive commands usually match,
    /// which saves a label lookup.
    previous: Option<((&'static str, bool), Histogram)>,
    has_alarm_command: bool,
    /// The timestamp of the current apply batch, for the continuous backup.
    stamp: Option<BatchStamp>,
}

impl StageObserver {
    /// Creates an observer that has no backup writer or audit log attached yet.
    pub fn new(alarm_log: AlarmLog, apply_seconds: HistogramVec) -> Self {
        Self {
            backup: None,
            audit: None,
            alarm_log,
            apply_seconds,
            command_started: Instant::now(),
            previous: None,
            has_alarm_command: false,
            stamp: None,
        }
    }

    /// Logs the alarms that are already active in the state recovered at startup.
    pub(super) fn start(&mut self) {
        self.alarm_log.log_changes();
    }

    pub(super) fn start_batch(&mut self, now: Instant, applier: &Applier) {
        (self.command_started, self.previous, self.has_alarm_command) = (now, None, false);
        if let Some(writer) = &self.backup {
            self.stamp = Some(writer.recorder.stamp());
        }
        if let Some(audit) = &mut self.audit {
            audit.begin(applier.revision());
        }
    }

    /// Passes the batch's effects to the backup and the audit log, and logs alarm changes. The batch must already be
    /// published.
    pub(super) fn finish_batch(&mut self, applier: &mut Applier) {
        if self.backup.is_some() || self.audit.is_some() {
            let effects = applier.take_effects();
            if let (Some(writer), Some(stamp)) = (&self.backup, self.stamp.take()) {
                writer.recorder.record(&effects, stamp);
            }
            if let Some(audit) = &mut self.audit {
                audit.end(&effects.changes);
            }
        }
        if self.has_alarm_command {
            self.alarm_log.log_changes();
        }
    }

    /// Records that a snapshot has replaced the state. `before` is the revision of the replaced state.
    pub(super) fn installed(&mut self, before: Revision, applier: &Applier) {
        if let Some(audit) = &self.audit {
            audit.log.record_snapshot_gap(before, applier.revision());
        }
        if let Some(writer) = &self.backup {
            writer.recorder.skip_to(applier.position(), applier.revision());
        }
        self.alarm_log.log_changes();
    }

    /// Saves the changes that the backup writer still buffers. Called at shutdown.
    pub(super) fn finish(&self) {
        self.backup.iter().for_each(BackupWriter::finish);
    }
}

impl CommandObserver for StageObserver {
    #[inline]
    fn before(&mut self, index: LogIndex, proposer: MemberId, command: &Command) {
        if let Some(audit) = &mut self.audit {
            audit.save_command(index, proposer, command);
        }
    }

    #[inline]
    fn after(&mut self, name: &'static str, result: &CommandResult) {
        let (now, kind) = (Instant::now(), (name, result.is_ok()));
        let seconds = match &mut self.previous {
            Some((previous, seconds)) if *previous == kind => seconds,
            other => {
                self.has_alarm_command |= name == command::ALARM;
                let success = if kind.1 { "true" } else { "false" };
                &mut other.insert((kind, self.apply_seconds.with_label_values(&["v3", name, success]))).1
            }
        };
        seconds.observe((now - self.command_started).as_secs_f64());
        self.command_started = now;
        if let Some(audit) = &mut self.audit {
            audit.add(result);
        }
    }
}
