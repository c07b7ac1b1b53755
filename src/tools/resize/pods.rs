//! Asks the pods of the Helm chart whether they are ready.

use std::time::Duration;

use clap::Args;
use dns_lookup::{LookupErrorKind, getaddrinfo};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::config::{Url, UrlError};
use crate::net::{HttpConnection, Target, Tls};

/// As for the pod's own probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PROBE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PodState {
    Ready,
    /// The member says so, its port is closed, or its pod has no address.
    Down,
    /// A network policy or a mesh may keep the hook from a member that serves.
    Unknown,
}

// DNS tells what Kubernetes sees, also if the network rejects connections to the pods.
#[derive(Args)]
pub(super) struct ReadyPods {
    // A name that has an address only while a pod is ready, and not deleted.
    #[arg(long, hide = true, env = "DECKLOG_CHART_READY_HOST")]
    chart_ready_host: Option<String>,
    // A name that always has an address.
    #[arg(long, hide = true, default_value = "kubernetes.default.svc")]
    chart_known_host: String,
}

impl ReadyPods {
    /// `None` if DNS does not work.
    pub async fn exist(&self) -> Option<bool> {
        let Some(host) = &self.chart_ready_host else { return Some(false) };
        if has_address(host).await? {
            return Some(true);
        }
        // A resolver that knows no names of the cluster proves nothing.
        if has_address(&self.chart_known_host).await? { has_address(host).await } else { None }
    }
}

/// `None` unless DNS has answered. One of its servers may be on the node that has failed. The name must end with
/// a dot, because a timeout within the search list would count as an answer.
async fn has_address(host: &str) -> Option<bool> {
    let host = host.to_owned();
    let result = spawn_blocking(move || getaddrinfo(Some(&host), None, None).map(drop)).await.ok()?;
    match result.map_err(|error| error.kind()) {
        Ok(()) => Some(true),
        Err(LookupErrorKind::NoName | LookupErrorKind::NoData) => Some(false),
        Err(_no_response) => None,
    }
}

pub(super) async fn probe(url: &str, tls: &Tls) -> PodState {
    let Some(target) = Target::of(url) else { return PodState::Unknown };
    let request = async {
        let mut connection = match HttpConnection::open(&target, tls).await {
            Ok(connection) => connection,
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => return PodState::Unknown,
            Err(_no_server) => return PodState::Down,
        };
        match connection.get("/readyz", MAX_PROBE_BYTES).await {
            Ok(response) if response.status().is_success() => PodState::Ready,
            Ok(_) => PodState::Down,
            Err(_cut_off) => PodState::Unknown,
        }
    };
    timeout(PROBE_TIMEOUT, request).await.unwrap_or(PodState::Unknown)
}

/// From `PEER-URL` or `NAME=PEER-URL`. The chart's probes have the next port, which needs no certificate.
pub(super) fn probe_url(member: &str) -> Result<String, UrlError> {
    let peer = Url::parse(member.split_once('=').map_or(member, |(_, url)| url))?;
    Ok(format!("http://{}:{}", peer.host(), peer.port().saturating_add(1)))
}
