//! Chooses the listeners that respond while the server is still starting: the metrics and client URLs, and with
//! `--initial-cluster-state=auto` or during a forced recovery also the peer URLs. `server/bootstrap` responds
//! on the peer URLs itself while it checks whether the member may bootstrap.

use std::time::{Duration, Instant};

use crate::api::front::listener::ServiceListener;
use crate::api::front::not_serving::NotServing;
use crate::api::front::startup_probes::StartupProbes;
use crate::cluster::start::StartStatus;
use crate::config::Config;
use crate::server::Error;
use crate::telemetry::metrics::Metrics;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The temporary handlers that respond to probes during startup. Each is dropped when the server takes over its
/// sockets.
pub(in crate::server) struct EarlyResponders {
    pub for_clients: StartupProbes,
    pub for_others: Vec<StartupProbes>,
}

impl EarlyResponders {
    /// # Errors
    /// `Thread`.
    pub fn start(
        listeners: &[ServiceListener],
        metrics: &Metrics,
        status: &StartStatus,
        config: &Config,
    ) -> Result<Self, Error> {
        let (clients, others): (Vec<_>, Vec<_>) =
            listeners.iter().partition(|listener| listener.serves.is_for_clients());
        let not_serving = NotServing::Starting(metrics.clone(), Some(status.clone()));
        let has_force_flag = config.member.force_new_cluster;
        let for_others = match status.is_auto() {
            true => vec![StartupProbes::start_on(others.into_iter(), not_serving.clone(), async {})?],
            false => {
                let peers = others.into_iter().filter(|listener| has_force_flag && listener.serves.peer);
                let for_peers =
                    StartupProbes::start_on(peers, not_serving.clone(), until_forcing(status.clone()))?;
                vec![StartupProbes::begin(listeners, metrics)?, for_peers]
            }
        };
        let delay = hold_client_connections(status.clone(), config.raft.request_timeout());
        Ok(Self {
            for_clients: StartupProbes::start_on(clients.into_iter(), not_serving, delay)?,
            for_others,
        })
    }
}

/// Completes when the member is about to act on `--force-new-cluster`. Another member with that flag must learn of
/// this, so its poll cannot wait in the listen backlog.
async fn until_forcing(status: StartStatus) {
    while !status.report(None).may_force {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Completes when client connections should stop waiting in the listen backlog. Scripts start a member and call it
/// immediately, and etcd lets them wait until it serves. Clients are therefore turned away only once the member has a
/// reason to wait, or startup has taken as long as a request may.
async fn hold_client_connections(status: StartStatus, request_timeout: Duration) {
    let started_at = Instant::now();
    while !status.is_waiting() && started_at.elapsed() < request_timeout {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
