//! Everything that records the work of the apply stage without changing it: the metrics of commands, the log of
//! alarms, the backup and the audit log.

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
    /// The end of the previous command, or the beginning of the turn.
    command_started: Instant,
    /// The name and the success of the turn's previous command. Most commands are like it, so its histogram is reused.
    previous: Option<((&'static str, bool), Histogram)>,
    has_alarm_command: bool,
    /// The time of the turn, for the backup.
    stamp: Option<BatchStamp>,
}

impl StageObserver {
    /// Without a backup and an audit log.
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

    /// Logs the alarms of the recovered state.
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

    /// The entries of the turn are published by now.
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

    /// A snapshot has replaced the state that had the revision `before`.
    pub(super) fn installed(&mut self, before: Revision, applier: &Applier) {
        if let Some(audit) = &self.audit {
            audit.log.record_snapshot_gap(before, applier.revision());
        }
        if let Some(writer) = &self.backup {
            writer.recorder.skip_to(applier.position(), applier.revision());
        }
        self.alarm_log.log_changes();
    }

    /// Saves the rest of the backup.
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
