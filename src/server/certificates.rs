//! Monitors the TLS certificates of a running server: reloads changed files, and warns before a certificate expires.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use tokio::task::spawn_blocking;

use super::open::ServerTls;
use crate::base::ticks;
use crate::net::Tls;
use crate::net::tls::ChainExpiry;
use crate::state::auth::Auth;
use crate::telemetry::metrics::Metrics;

/// How often the certificate files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the client and peer CA files are compared, because they can change while the member runs.
const CA_INTERVAL: Duration = Duration::from_secs(10);
/// A daily warning is logged when a certificate, or a CA in its chain, expires within this time.
const WARN_BEFORE: Duration = Duration::from_secs(30 * DAY);
const DAY: u64 = 24 * 3600;

/// Reloads changed certificate files and checks their expiry, until the future is dropped.
pub async fn run(server_tls: ServerTls, metrics: Metrics) {
    let mut warned = BTreeMap::new();
    let mut ticks = ticks::every(CHECK_INTERVAL);
    let watched = [server_tls.clients, server_tls.peers].into_iter().filter(Tls::may_change);
    let mut server_tls: Vec<_> = watched.map(|tls| (tls, None)).collect();
    loop {
        ticks.tick().await;
        for (tls, reload_error) in &mut server_tls {
            let to_reload = tls.clone();
            // Reload on a blocking thread, because the files may be on a slow disk.
            let reloaded = spawn_blocking(move || to_reload.reload()).await;
            match reloaded {
                // A certificate and its key are often replaced one after the other, so a reload may fail in between.
                // Its error is therefore logged only when the next check finds no further change.
                Ok(Ok(false)) => {
                    if let Some(error) = reload_error.take() {
                        tracing::error!(%error, "a changed TLS file cannot be used; its previous contents stay in use");
                    }
                }
                Ok(Ok(true)) => {
                    *reload_error = None;
                    tracing::info!("changed certificate files are in use");
                }
                Ok(Err(error)) => *reload_error = Some(error),
                Err(error) => tracing::error!(%error, "cannot check certificate files"),
            }
            check_expiry(tls, &metrics, &mut warned);
        }
    }
}

/// Warns once if authentication is enabled but clients could bypass it through the peer port, which does not check
/// users. That is possible if the port trusts the client CA, or requires no certificate at all. `open_port` is the
/// warning for the latter case.
pub async fn warn_about_peer_port(
    ServerTls { clients, peers }: ServerTls,
    auth: Auth,
    mut open_port: Option<String>,
) {
    let mut ticks = ticks::every(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if !auth.is_enabled() {
            continue;
        }
        if let Some(warning) = open_port.take() {
            tracing::warn!("{warning}");
        }
        let (clients, peers) = (clients.clone(), peers.clone());
        if spawn_blocking(move || peers.may_accept_clients_of(&clients)).await.unwrap_or(false) {
            break;
        }
        tokio::time::sleep(CA_INTERVAL).await;
    }
    tracing::warn!(
        "the peer port trusts the client CA or a related one, so a client may be able to impersonate a member and \
         read all data without a password; use a separate peer CA (see docs/tls.md#from-one-ca-to-two)"
    );
}

fn check_expiry(tls: &Tls, metrics: &Metrics, warned: &mut BTreeMap<String, u64>) {
    let now = SystemTime::now();
    for (name, ChainExpiry { time, issuer }) in tls.local_expiries() {
        let since_1970 =
            |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let (expiry, today) = (since_1970(time), since_1970(now) / DAY);
        let name = name.trim_start_matches('-').to_owned();
        metrics.certificate_end.with_label_values(&[&name]).set(i64::try_from(expiry).unwrap_or(i64::MAX));
        let left = time.duration_since(now).unwrap_or_default();
        if left < WARN_BEFORE && warned.insert(name.clone(), today) != Some(today) {
            let days = left.as_secs() / DAY;
            match issuer {
                None => tracing::warn!(certificate = name, days, "a certificate expires soon: renew it"),
                Some(ca) => tracing::warn!(
                    certificate = name,
                    ca,
                    days,
                    "a CA in a certificate chain expires soon: renew that CA"
                ),
            }
        }
    }
}
