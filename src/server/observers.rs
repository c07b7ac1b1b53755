//! Starts and ends the audit log, the traces and the log of slow calls.

use super::Error;
use crate::api::front::dispatch::Observers;
use crate::base::ids::Revision;
use crate::config::Config;
use crate::storage::datadir;
use crate::telemetry::audit::AuditLog;
use crate::telemetry::slow_calls::SlowCalls;
use crate::telemetry::traces::Traces;

/// # Errors
/// The audit log cannot be opened, or an `OTEL_` variable is invalid. A collector that is down is no error.
pub(super) fn open(server: &Config) -> Result<Observers, Error> {
    let config = &server.member.telemetry;
    let audit = config.audit.as_ref().map(|audit| {
        AuditLog::open(audit, config.rotation, datadir::is_initialised(&server.data_dir)).map_err(|error| {
            let reason = format!("cannot open the file {} of --audit-log: {error}", audit.output);
            Error::Stage { stage: "the start", reason }
        })
    });
    let traces = config.tracing.as_ref().map(Traces::start).transpose().map_err(|error| Error::Stage {
        stage: "the start",
        reason: format!("cannot send traces: {error}; check the OTEL_ variables"),
    })?;
    Ok(Observers { slow_calls: SlowCalls::new(config.slow_request), audit: audit.transpose()?, traces })
}

/// Writes the last audit lines and sends the last spans. `revision` is that of the stopped server.
pub(super) async fn finish(Observers { audit, traces, .. }: Observers, revision: Revision) {
    let finished = tokio::task::spawn_blocking(move || {
        audit.inspect(|audit| audit.finish(revision));
        traces.inspect(Traces::finish);
    });
    if let Err(error) = finished.await {
        tracing::warn!(%error, "cannot finish the audit log and the traces");
    }
}
