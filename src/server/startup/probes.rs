//! Chooses the sockets that answer before the server does: the metrics URLs, and with `auto` all others, too.

use crate::api::front::dispatch::HttpScope;
use crate::api::front::listener::ServiceListener;
use crate::api::front::startup_probes::StartupProbes;
use crate::cluster::start::StartStatus;
use crate::server::Error;
use crate::telemetry::metrics::Metrics;

/// Each part is dropped when the server takes over its sockets.
pub(in crate::server) struct EarlyAnswers {
    pub for_clients: Option<StartupProbes>,
    pub for_others: StartupProbes,
}

impl EarlyAnswers {
    /// # Errors
    /// `Thread`.
    pub fn begin(
        listeners: &[ServiceListener],
        metrics: &Metrics,
        status: &StartStatus,
    ) -> Result<Self, Error> {
        if !status.is_auto() {
            return Ok(Self { for_clients: None, for_others: StartupProbes::begin(listeners, metrics)? });
        }
        let (others, for_clients): (Vec<_>, Vec<_>) =
            listeners.iter().partition(|listener| listener.serves.peer || listener.serves.is_for_probes());
        let for_clients = for_clients.into_iter().filter(|listener| listener.serves.http != HttpScope::None);
        Ok(Self {
            for_clients: Some(StartupProbes::begin_on(for_clients, metrics, Some(status.clone()))?),
            for_others: StartupProbes::begin_on(others.into_iter(), metrics, Some(status.clone()))?,
        })
    }
}
