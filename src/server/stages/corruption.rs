//! Starts the checks by which members compare their data, and waits for the one at the start.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use super::super::Error;
use super::super::stop::StageEnd;
use super::{Stages, standby};
use crate::cluster::corruption::CorruptionChecks;
use crate::config::Config;

impl Stages {
    /// Returns when this member may serve clients. The receiver gets the error if a later check stops it.
    pub(super) async fn begin_corruption_checks(
        &mut self,
        config: &Config,
        jobs: &mut JoinSet<()>,
    ) -> Result<mpsc::Receiver<Error>, Error> {
        let checks = CorruptionChecks {
            config: config.corruption,
            cluster: self.data_dir.cluster(),
            own: self.data_dir.member(),
            consensus: self.consensus.clone(),
            reader: self.reader.clone(),
            members: self.tables.members.clone(),
            alarms: self.tables.alarms.clone(),
            auth: self.tables.auth.clone(),
            leases: self.tables.leases.clone(),
            tls: self.server_tls.peers.clone(),
            metrics: self.metrics.clone(),
        };
        let (may_serve, (tell, mut differs)) = (Arc::new(Notify::new()), mpsc::channel(1));
        let passed = may_serve.clone();
        jobs.spawn(async move {
            let reason = checks.run(&may_serve).await.to_string();
            // A standby does not exit, because each restart would make the voters hash their data again. If it is
            // promoted later, it stops like any voter with wrong data.
            let progress = checks.consensus.progress();
            if progress.is_standby() {
                progress.standby.mark_diverged();
                tracing::error!(reason, "this standby has stopped its backup, and refuses reads");
                may_serve.notify_one();
                while progress.is_standby() {
                    tokio::time::sleep(standby::CHECK_INTERVAL).await;
                }
            }
            // The receiver is gone when the process ends.
            drop(tell.try_send(Error::Stage { stage: "this member", reason }));
        });
        tokio::select! {
            biased;
            end = self.ended.recv() => Err(StageEnd::why(end)),
            Some(error) = differs.recv() => Err(error),
            () = passed.notified() => Ok(differs),
        }
    }
}
