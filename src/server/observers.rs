//! Opens and closes the audit log, the trace exporter and the slow-request log, and writes the startup log messages.

use super::Error;
use crate::api::front::dispatch::Observers;
use crate::base::ids::Revision;
use crate::base::version::DECKLOG_VERSION;
use crate::config::{Config, Url};
use crate::storage::datadir::{self, DataDir};
use crate::telemetry::audit::AuditLog;
use crate::telemetry::slow_calls::SlowCalls;
use crate::telemetry::traces::Traces;

/// Opens the audit log, the trace exporter and the slow-request log, as configured.
///
/// # Errors
/// The audit log cannot be opened, or an `OTEL_` variable is invalid. An unreachable trace collector is not an error.
pub(super) fn open(server: &Config) -> Result<Observers, Error> {
    let config = &server.telemetry;
    let audit = config.audit.as_ref().map(|audit| {
        AuditLog::open(audit, config.rotation, datadir::is_initialised(&server.data_dir)).map_err(|error| {
            let reason = format!("cannot open the --audit-log file {}: {error}", audit.output);
            Error::StartupRefused(reason)
        })
    });
    let traces = config.tracing.as_ref().map(Traces::start).transpose().map_err(|error| {
        Error::StartupRefused(format!("cannot send traces: {error}; check the OTEL_ variables"))
    })?;
    Ok(Observers { slow_calls: SlowCalls::new(config.slow_request), audit: audit.transpose()?, traces })
}

/// Logs the version and the main settings. Call this before any startup step that can wait, so that the output of a
/// waiting member shows its version and data directory.
pub(super) fn log_start(config: &Config, memory_limit: usize) {
    let list = |urls: &[Url]| urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
    tracing::info!(
        version = DECKLOG_VERSION,
        name = config.name,
        peer_urls = list(&config.member.advertise_peer_urls),
        client_urls = list(&config.member.advertise_client_urls),
        data_dir = datadir::full_path(&config.data_dir),
        wal_dir = config.wal_dir.as_deref().map(datadir::full_path),
        quota_bytes = config.limits.quota_bytes,
        memory_limit,
        "starting Decklog"
    );
}

/// Warns about an unoptimized build, such as that of `cargo run`, which should not be benchmarked or used in
/// production.
pub(super) fn log_build() {
    if env!("DECKLOG_OPT_LEVEL") == "0" {
        tracing::warn!(
            "this binary is not optimized and is several times slower; for production, build it with cargo install"
        );
    }
}

/// Logs the member and cluster IDs. They come from the data directory or from the cluster, so `log_start` runs too
/// early to know them.
pub(super) fn log_identity(data_dir: &DataDir) {
    let (member, cluster) = (format!("{:x}", data_dir.member().0), format!("{:x}", data_dir.cluster().0));
    tracing::info!(member, cluster, "opened the data directory");
}

/// Logs whether TLS, automatic compaction and the backup are on, so that an operator can check the most important
/// settings at a glance. Authentication is cluster state, so it is logged separately once the member has caught up.
pub(super) fn log_protections(config: &Config) {
    let is_secure = |urls: &[Url]| urls.iter().all(Url::is_secure);
    let client_tls = is_secure(&config.listen.client) && is_secure(&config.listen.client_http);
    let peer_tls = is_secure(&config.listen.peer);
    tracing::info!(
        client_tls,
        client_certificates = client_tls && config.client_tls.requires_client_certificates(),
        peer_tls,
        peer_certificates = peer_tls && config.peer_tls.requires_client_certificates(),
        auto_compaction = config.auto_compaction.is_some(),
        backup = config.backup.is_some(),
        "protections"
    );
}

/// Writes the remaining audit records and sends the remaining trace spans. `revision` is the server's revision at
/// shutdown.
pub(super) async fn finish(Observers { audit, traces, .. }: Observers, revision: Revision) {
    let finished = tokio::task::spawn_blocking(move || {
        audit.inspect(|audit| audit.finish(revision));
        traces.inspect(Traces::finish);
    });
    if let Err(error) = finished.await {
        tracing::warn!(%error, "cannot flush the audit log and traces");
    }
}
