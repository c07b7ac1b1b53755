//! Decides whether a URL that a member advertises may get the user's password or token.
//!
//! An advertised URL may lead to an unrelated server: if the cluster is reached through a tunnel, `localhost` is the
//! user's own machine. Member IDs are not secret, so only TLS or the user can vouch for a server.

use super::{ClientIdentity, EtcdClient};
use crate::net::tls::TlsArguments;

/// Which servers may receive the user's password or token. Each variant also trusts the servers of the variants before
/// it.
#[derive(Clone, Copy)]
pub(crate) enum TrustPolicy {
    /// Only the endpoints that the user gave.
    Endpoints,
    /// Servers whose TLS certificate is verified.
    VerifiedServers,
    AllMembers,
}

impl TrustPolicy {
    /// Returns which servers may receive the user's password or token under the given flags. `all_members` is the value
    /// of `--cluster`.
    pub(crate) fn from_flags(all_members: bool, tls: &TlsArguments) -> Self {
        match (all_members, tls.insecure_skip_tls_verify) {
            (true, _) => Self::AllMembers,
            (false, false) => Self::VerifiedServers,
            (false, true) => Self::Endpoints,
        }
    }

    /// Checks that `url` may be contacted with `client`'s credentials, and returns the reason if not. `client` holds
    /// the endpoints that the user gave.
    pub(super) fn check(self, client: &EtcdClient, url: &str) -> Result<(), String> {
        let settings = client.settings();
        let target = settings.channel.target(url).map_err(|error| error.to_string())?;
        if client.is_secure() && !target.is_secure() {
            return Err(format!("{url} does not use TLS, so credentials were not sent"));
        }
        let is_same_target =
            |endpoint: &String| settings.channel.target(endpoint).is_ok_and(|given| given == target);
        let is_trusted = match self {
            Self::Endpoints => false,
            Self::VerifiedServers => target.is_secure(),
            Self::AllMembers => true,
        };
        // Only passwords and tokens need protection. A server cannot reuse a client certificate that was presented to
        // it.
        let has_secret = !matches!(settings.identity, ClientIdentity::Anonymous);
        if has_secret && !is_trusted && !client.endpoints().iter().any(is_same_target) {
            return Err(format!(
                "{url} does not use verified TLS, so credentials were not sent; if you trust it, add it to \
                 --endpoints"
            ));
        }
        Ok(())
    }
}
