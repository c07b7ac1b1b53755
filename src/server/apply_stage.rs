//! The apply stage, which applies committed entries to the state machine, and installs and captures snapshots.
//!
//! An *apply batch* is a group of entries that are applied and then published together. This file runs and times each
//! batch. `apply_stage/thread.rs` decides when and on which thread, `server/apply_batch.rs` orders the steps within
//! a batch, and `pipeline/apply.rs` holds the state machine's rules.

mod alarm_log;
mod backup;
mod observer;
mod thread;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::api::front::dispatch::Observers;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::reply_queue::Outbox;
use crate::cluster::peers::Peers;
use crate::pipeline::apply::Applier;
use crate::pipeline::consensus::{CommittedEntry, Handle, Install, Progress};
use crate::pipeline::persist::Mailbox;
use crate::pipeline::watch::HubInput;
use crate::server::apply_batch::{ApplyBatch, Error};
use crate::state::snapshot::SnapshotSource;
use crate::storage::datadir::Format;
use crate::telemetry::audit::AppliedChanges;
use crate::telemetry::metrics::Metrics;

pub use alarm_log::AlarmLog;
pub use backup::CheckedBackup;
pub use observer::StageObserver;
pub use thread::ApplyThread;

/// How long a snapshot transfer may delay compactions, plus one second for each MiB of the snapshot. A slower transfer
/// fails only if there is a newer compaction. The message of `snapshot::Error::Expired` quotes this speed.
const CAPTURE_TIME: Duration = Duration::from_secs(600);
const CAPTURE_BYTES_PER_SECOND: u64 = 1 << 20;

/// The state machine, and its connections to the other stages.
pub struct ApplyStage {
    pub applier: Applier,
    pub mailbox: Arc<Mailbox>,
    pub hub: HubInput,
    pub outbox: Outbox,
    pub progress: Arc<Progress>,
    pub consensus: Handle,
    pub peers: Peers,
    pub metrics: Metrics,
    /// An apply batch that takes longer than this is logged as slow.
    pub warn_after: Duration,
    /// The on-disk format version of the data directory.
    pub format: Format,
    /// The last index of the raft log at startup. Entries up to this index may have been acknowledged before the
    /// restart, so the time at which they are applied does not show when they were written.
    pub replayed_through: LogIndex,
    pub observer: StageObserver,
}

impl ApplyStage {
    /// Starts recording applied changes in the audit log, if one is configured.
    pub fn with_audit(mut self, observers: &Observers, member: MemberId) -> Self {
        if let Some(log) = &observers.audit {
            log.begin(member, self.applier.revision());
            self.applier.start_recording_effects();
            self.observer.audit =
                Some(Box::new(AppliedChanges::new(log.clone(), member, self.replayed_through)));
        }
        self
    }

    fn next_batch(&mut self, more_is_queued: bool) -> (ApplyBatch<'_>, &mut StageObserver) {
        let batch = ApplyBatch {
            applier: &mut self.applier,
            mailbox: &self.mailbox,
            hub: &mut self.hub,
            outbox: &mut self.outbox,
            progress: &self.progress,
            metrics: &self.metrics,
            format: Some(&self.format),
            more_is_queued,
        };
        (batch, &mut self.observer)
    }

    fn install(&mut self, install: Install) {
        let (index, before) = (install.position.index.0, self.applier.revision());
        self.next_batch(false).0.install(install);
        self.observer.installed(before, &self.applier);
        tracing::info!(index, "installed a received snapshot");
    }

    fn apply_batch(&mut self, entries: Vec<CommittedEntry>, more_is_queued: bool) -> Result<(), Error> {
        let (started, commands) = (Instant::now(), entries.len());
        self.observer.start_batch(started, &self.applier);
        let (batch, observer) = self.next_batch(more_is_queued);
        batch.apply(entries, observer)?;
        self.observer.finish_batch(&mut self.applier);
        let took = started.elapsed();
        if took > self.warn_after && commands > 0 {
            self.metrics.slow_applies.inc();
            tracing::warn!(?took, entries = commands, "apply request took too long");
        }
        Ok(())
    }
}

fn capture(applier: &Applier) -> SnapshotSource {
    applier.capture(Instant::now() + capture_time(applier.bytes_in_use()))
}

fn capture_time(bytes: u64) -> Duration {
    CAPTURE_TIME + Duration::from_secs(bytes / CAPTURE_BYTES_PER_SECOND)
}

/// Captures a snapshot and sends it to the requester. A cancelled request is skipped, because capturing takes time and
/// delays compactions.
fn send_snapshot<T>(reply: oneshot::Sender<T>, capture: impl FnOnce() -> T) {
    if !reply.is_closed() {
        // Ignore a failed send, because the request may have been cancelled since the check.
        drop(reply.send(capture()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_snapshot_has_more_time() {
        assert_eq!(capture_time(1000), CAPTURE_TIME);
        assert_eq!(capture_time(8 << 30), CAPTURE_TIME + Duration::from_secs(8 << 10));
    }

    #[test]
    fn no_snapshot_is_captured_for_a_cancelled_request() {
        let (reply, mut response) = oneshot::channel();
        send_snapshot(reply, || 1);
        assert_eq!(response.try_recv(), Ok(1));
        let (reply, response) = oneshot::channel();
        drop(response);
        let mut captured = false;
        send_snapshot(reply, || captured = true);
        assert!(!captured);
    }
}
