//! Finds out why a server has closed a connection. A member that is starting, waiting or unhealthy appears to be down
//! to clients, and reports its reason only at `/readyz`, over HTTP/1. The request carries no password or token.

use std::fmt;
use std::time::Duration;

use http::StatusCode;
use tokio::time::timeout;

use crate::net::{HttpConnection, Target, Tls};

/// The timeout for `/readyz`. It is short, because a member that is not ready responds immediately, and the next
/// connection attempt waits for this request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The length at which a server's reason for not being ready is truncated. The longest real reasons include a remedy
/// and a list of members.
const MAX_REASON_CHARS: usize = 4000;

/// The reason that a server gives for not being ready, as one printable line.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NotReady(String);

/// The error for a connection that a server closed because it is not ready.
#[derive(Debug, thiserror::Error)]
#[error("it {0}")]
pub(super) struct NotReadyError(pub NotReady);

impl NotReady {
    /// Queries the server's `/readyz`. Returns `None` if the server is ready, or does not respond in time.
    pub(crate) async fn query(target: &Target, tls: &Tls) -> Option<Self> {
        timeout(RESPONSE_TIMEOUT, Self::query_without_timeout(target, tls)).await.ok()?
    }

    pub(crate) async fn query_without_timeout(target: &Target, tls: &Tls) -> Option<Self> {
        let mut connection = HttpConnection::open(target, tls).await.ok()?;
        let response = connection.get("/readyz", MAX_RESPONSE_BYTES).await.ok()?;
        Self::from_response(response.status(), &String::from_utf8_lossy(response.body()))
    }

    /// Extracts the failed checks from a `/readyz` response. Only lines that start with `[-]` count, so that a proxy's
    /// error page is not mistaken for a member's reason.
    fn from_response(status: StatusCode, body: &str) -> Option<Self> {
        let failed: Vec<_> = body.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
        let reason: String = printable(&failed.join("; ")).chars().take(MAX_REASON_CHARS).collect();
        (status == StatusCode::SERVICE_UNAVAILABLE && !failed.is_empty()).then_some(Self(reason))
    }
}

impl fmt::Display for NotReady {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "is not ready, and its /readyz reports: \"{}\"", self.0)
    }
}

/// Replaces control characters with spaces, so that names and errors from a server cannot control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(body: &str) -> Option<String> {
        NotReady::from_response(StatusCode::SERVICE_UNAVAILABLE, body).map(|reason| reason.0)
    }

    #[test]
    fn only_failed_checks_are_quoted() {
        let body = "[+]one ok\n[-]two failed: why\n[-]three failed: why not\n\n";
        assert_eq!(reason(body).as_deref(), Some("two failed: why; three failed: why not"));
        assert_eq!(reason("<html>No server is available</html>"), None);
        assert_eq!(NotReady::from_response(StatusCode::OK, body), None);
    }

    #[test]
    fn a_reason_can_neither_control_nor_flood_the_terminal() {
        assert_eq!(reason("[-]a\x1b[2J\rb\u{9b}c").as_deref(), Some("a [2J b c"));
        let long = reason(&format!("[-]{}", "ü".repeat(30_000))).expect("a check has failed");
        assert_eq!(long.chars().count(), MAX_REASON_CHARS);
    }
}
