//! Asks the pods of the Helm chart whether they are ready.

use std::time::Duration;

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
    Silent,
}

pub(super) async fn probe(url: &str, tls: &Tls) -> PodState {
    let Some(target) = Target::of(url) else { return PodState::Silent };
    let ask = async {
        let mut connection = match HttpConnection::open(&target, tls).await {
            Ok(connection) => connection,
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => return PodState::Silent,
            Err(_no_server) => return PodState::Down,
        };
        match connection.get("/readyz", MAX_PROBE_BYTES).await {
            Ok(answer) if answer.status().is_success() => PodState::Ready,
            Ok(_) => PodState::Down,
            Err(_cut_off) => PodState::Silent,
        }
    };
    timeout(PROBE_TIMEOUT, ask).await.unwrap_or(PodState::Silent)
}

/// From `PEER-URL` or `NAME=PEER-URL`. The chart's probes have the next port, which needs no certificate.
pub(super) fn probe_url(member: &str) -> Result<String, UrlError> {
    let peer = Url::parse(member.split_once('=').map_or(member, |(_, url)| url))?;
    Ok(format!("http://{}:{}", peer.host(), peer.port().saturating_add(1)))
}
