//! Measures the lag of a member with `--standby`, and reports when the flag has no effect.

use std::time::{Duration, Instant};

use super::readiness::ReadinessCheck;
use crate::base::ticks;
use crate::pipeline::consensus::Handle;
use crate::telemetry::metrics::Metrics;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until this member is a voter. It may be one from the start, or an etcd leader may promote it.
pub(super) async fn run(consensus: Handle, metrics: Metrics, readiness: ReadinessCheck) {
    let (progress, mut ticks) = (consensus.progress(), ticks::every(CHECK_INTERVAL));
    while progress.is_standby() {
        // While this member waits for a leader at startup, a scrape of its client URL samples no gauge.
        metrics.sample_standby(progress);
        let started = Instant::now();
        progress.standby.barrier_started(started);
        if consensus.read_barrier().await.is_ok() {
            progress.standby.barrier_succeeded(started.elapsed());
        }
        ticks.tick().await;
    }
    metrics.sample_standby(progress);
    // Stopping here could cost the quorum.
    tracing::error!(
        "ignoring --standby, because this member is a voter; remove the flag, or remove the member and add it again \
         with --learner"
    );
    if let Err(error) = readiness.until_ready().await {
        tracing::warn!(%error, "cannot publish the client URLs; restart this member");
    }
}
