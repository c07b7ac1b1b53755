//! Starts the corruption checks, in which members compare hashes of their data, and waits for the initial check.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use super::super::Error;
use super::super::stop::StageExit;
use super::{Stages, standby, standby_refusal};
use crate::cluster::corruption::CorruptionChecks;
use crate::config::Config;
use crate::storage::datadir::DivergedMark;

impl Stages {
    /// Starts the corruption checks, and returns once this member may serve clients. If a later check requires the
    /// member to stop, the returned receiver gets the error.
    pub(super) async fn start_corruption_checks(
        &mut self,
        config: &Config,
        jobs: &mut JoinSet<()>,
    ) -> Result<mpsc::Receiver<Error>, Error> {
        let checks = CorruptionChecks {
            config: config.corruption,
            cluster: self.data_dir.cluster(),
            local_id: self.data_dir.member(),
            consensus: self.consensus.clone(),
            reader: self.reader.clone(),
            members: self.tables.members.clone(),
            alarms: self.tables.alarms.clone(),
            auth: self.tables.auth.clone(),
            leases: self.tables.leases.clone(),
            tls: self.server_tls.peers.clone(),
            metrics: self.metrics.clone(),
        };
        let (may_serve, (sender, mut errors)) = (Arc::new(Notify::new()), mpsc::channel(1));
        let (passed, marker) = (may_serve.clone(), DivergedMark::of(self.data_dir.root()));
        jobs.spawn(async move {
            let reason = tokio::select! {
                biased;
                refusal = standby_refusal::until_mixed(&checks.consensus) => refusal,
                reason = run_until_stop(&checks, marker, &may_serve) => reason,
            };
            // Ignore a failed send, which only means that the server is already shutting down.
            drop(sender.try_send(Error::Stage { stage: "this member", reason }));
        });
        tokio::select! {
            biased;
            exit = self.exits.recv() => Err(StageExit::error_for(exit)),
            Some(error) = errors.recv() => Err(error),
            () = passed.notified() => Ok(errors),
        }
    }
}

/// Runs the corruption checks until this member must stop, and returns why it must. A standby (a permanent learner)
/// whose data has diverged keeps running, so that its metrics can report the divergence. If it is promoted later, it
/// stops like any voter with wrong data.
async fn run_until_stop(checks: &CorruptionChecks, marker: DivergedMark, may_serve: &Notify) -> String {
    let progress = checks.consensus.progress();
    let reason = match marker.reason() {
        Some(reason) => reason,
        None => tokio::select! {
            biased;
            conflict = progress.standby.conflict() => conflict,
            mismatch = checks.run(may_serve) => mismatch.to_string(),
        },
    };
    if !progress.is_standby() {
        return reason;
    }
    if !progress.standby.has_diverged() {
        progress.standby.mark_diverged();
        if let Err(error) = marker.set(&reason) {
            tracing::error!(%error, "cannot record that this standby has diverged; wipe it before its next start");
        }
    }
    tracing::error!(reason, "this standby has stopped its backup and rejects reads");
    may_serve.notify_one();
    while progress.is_standby() {
        tokio::time::sleep(standby::CHECK_INTERVAL).await;
    }
    reason
}
