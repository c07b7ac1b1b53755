//! Measures the replication lag of a member with `--standby`, and logs an error if the flag has no effect.

use std::time::{Duration, Instant};

use super::readiness::ReadinessCheck;
use crate::base::ticks;
use crate::pipeline::consensus::Handle;
use crate::telemetry::metrics::Metrics;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Measures the replication lag of a standby (a permanent learner) with a read barrier every second, until this member
/// is a voter. A member that was added or promoted as a voter ignores `--standby`, and publishes its client URLs.
pub(super) async fn run(consensus: Handle, metrics: Metrics, readiness: ReadinessCheck) {
    let (progress, mut ticks) = (consensus.progress(), ticks::every(CHECK_INTERVAL));
    while progress.is_standby() {
        // Update the standby's gauges here, because a scrape of the client URL does not sample them while the member
        // waits for a leader at startup.
        metrics.sample_standby(progress);
        let started = Instant::now();
        progress.standby.barrier_started(started);
        if consensus.read_barrier().await.is_ok() {
            progress.standby.barrier_succeeded(started.elapsed());
        }
        ticks.tick().await;
    }
    metrics.sample_standby(progress);
    // Keep running as a voter, because stopping could cost the cluster its quorum.
    tracing::error!(
        "ignoring --standby, because this member is a voter; remove the flag, or remove the member and add it again \
         with --learner"
    );
    if let Err(error) = readiness.until_ready().await {
        tracing::warn!(%error, "cannot publish the client URLs; restart this member");
    }
}
