//! Chooses the sockets that answer before the server does: the metrics and client URLs, and with `auto` the peer URLs.

use std::time::{Duration, Instant};

use crate::api::front::absence::Absence;
use crate::api::front::listener::ServiceListener;
use crate::api::front::startup_probes::StartupProbes;
use crate::cluster::start::StartStatus;
use crate::server::Error;
use crate::telemetry::metrics::Metrics;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Each part is dropped when the server takes over its sockets.
pub(in crate::server) struct EarlyAnswers {
    pub for_clients: StartupProbes,
    pub for_others: StartupProbes,
}

impl EarlyAnswers {
    /// # Errors
    /// `Thread`.
    pub fn begin(
        listeners: &[ServiceListener],
        metrics: &Metrics,
        status: &StartStatus,
        request_timeout: Duration,
    ) -> Result<Self, Error> {
        let (clients, others): (Vec<_>, Vec<_>) =
            listeners.iter().partition(|listener| listener.serves.is_for_clients());
        let absence = Absence::Start(metrics.clone(), Some(status.clone()));
        let for_others = match status.is_auto() {
            true => StartupProbes::begin_on(others.into_iter(), absence.clone(), async {})?,
            false => StartupProbes::begin(listeners, metrics)?,
        };
        let delay = usual_start(status.clone(), request_timeout);
        Ok(Self { for_clients: StartupProbes::begin_on(clients.into_iter(), absence, delay)?, for_others })
    }
}

/// Scripts start a member and call it at once, and etcd lets them wait until it serves. So a member looks dead only when
/// it has a reason to wait, or has taken as long as a request may.
async fn usual_start(status: StartStatus, request_timeout: Duration) {
    let began = Instant::now();
    while !status.is_waiting() && began.elapsed() < request_timeout {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
