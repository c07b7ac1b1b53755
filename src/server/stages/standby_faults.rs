//! Detects why a standby (a permanent learner) of an etcd cluster cannot write the backup, which is its purpose, and
//! reports the reasons through `/readyz` and the log output.

use std::time::{Duration, Instant};

use super::Stages;
use super::standby::CHECK_INTERVAL;
use crate::base::ticks;
use crate::cluster::start::{StandbyFault, StartStatus, unix_millis};
use crate::pipeline::consensus::Handle;
use crate::telemetry::metrics::Metrics;

/// How long writes may be missing from the backup before that counts as a fault. `decklog doctor` uses the same limit.
const MAX_UNSAVED_SECONDS: i64 = 60;
/// A working backup saves at least once a minute. Failures within this time after a save are ignored, because they are
/// transient or only affect pruning.
const MAX_SECONDS_SINCE_SAVE: u64 = 70;
/// How long a backup failure counts as current. This is longer than the backup writer's pause between attempts.
const RECENT_FAILURE_WINDOW: Duration = Duration::from_secs(10);

pub(super) struct StandbyFaults {
    consensus: Handle,
    metrics: Metrics,
    status: StartStatus,
    /// The last seen count of backup failures, and when that count last increased.
    failures: (u64, Option<Instant>),
}

impl StandbyFaults {
    pub fn of(stages: &Stages) -> Self {
        Self {
            consensus: stages.consensus.clone(),
            metrics: stages.metrics.clone(),
            status: stages.status.clone(),
            failures: (0, None),
        }
    }

    /// Updates the list of reasons why this standby (a permanent learner) cannot write the backup every second, until
    /// this member is a voter.
    pub async fn run(mut self) {
        let mut ticks = ticks::every(CHECK_INTERVAL);
        while self.consensus.progress().is_standby() {
            let (earlier, faults) = (self.status.standby_faults(), self.find());
            for fault in faults.iter().filter(|fault| !earlier.contains(fault)) {
                tracing::warn!(reason = fault.reason, "this standby is not ready");
            }
            self.status.set_standby_faults(faults);
            ticks.tick().await;
        }
        self.status.set_standby_faults(Vec::new());
    }

    fn find(&mut self) -> Vec<StandbyFault> {
        let progress = self.consensus.progress();
        // A standby (a permanent learner) whose data has diverged from the voters' also stops its backup, but
        // divergence has its own readiness check and remedy.
        if progress.standby.has_diverged() {
            return Vec::new();
        }
        let reason = progress.mixed().and_then(|_| self.backup_fault());
        Vec::from_iter(reason.map(|reason| StandbyFault { check: "backup", reason }))
    }

    fn backup_fault(&mut self) -> Option<String> {
        let failures = self.metrics.backup_failures.get();
        if failures > self.failures.0 {
            self.failures = (failures, Some(Instant::now()));
        }
        let last_save = self.metrics.internal().backup_last_save.get().unsigned_abs();
        let is_saving = (unix_millis() / 1000).saturating_sub(last_save) <= MAX_SECONDS_SINCE_SAVE;
        let cause = if !is_saving && self.failures.1.is_some_and(|at| at.elapsed() < RECENT_FAILURE_WINDOW) {
            "the backup cannot be written"
        } else if self.metrics.backup_unsaved_seconds.get() > MAX_UNSAVED_SECONDS {
            "writes from over a minute ago cannot be restored yet, which is normal while a full backup is written"
        } else {
            return None;
        };
        Some(format!("{cause}; check the --backup-to target and this member's log"))
    }
}
