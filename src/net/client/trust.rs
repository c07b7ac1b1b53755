//! Decides whether a URL that a member advertises may get the user's password or token.
//!
//! Such a URL may lead to a stranger: through a tunnel, `localhost` is the user's own machine. A member's id is no secret,
//! so only TLS or the user can vouch for a server.

use super::{ClientIdentity, EtcdClient, UrlScope};
use crate::net::tls::TlsArguments;

/// The servers that may get the password or the token. Each includes those before it.
#[derive(Clone, Copy)]
pub(crate) enum TrustPolicy {
    Endpoints,
    /// The servers whose certificate is checked.
    VerifiedServers,
    /// Also those that are not on this host. `decklog move` needs all members, and has always logged in at these.
    RemoteHosts {
        verifies: bool,
    },
    AllMembers,
}

impl TrustPolicy {
    /// `all_members` is the flag `--cluster`.
    pub(crate) fn from_flags(all_members: bool, tls: &TlsArguments) -> Self {
        match (all_members, tls.insecure_skip_tls_verify) {
            (true, _) => Self::AllMembers,
            (false, false) => Self::VerifiedServers,
            (false, true) => Self::Endpoints,
        }
    }

    pub(crate) fn for_migration(all_members: bool, tls: &TlsArguments) -> Self {
        if all_members {
            Self::AllMembers
        } else {
            Self::RemoteHosts { verifies: !tls.insecure_skip_tls_verify }
        }
    }

    /// `client` has the endpoints that the user gave. The error says why `url` must not be called.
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
            Self::RemoteHosts { verifies } => {
                UrlScope::of(url) == UrlScope::Network || (verifies && target.is_secure())
            }
            Self::AllMembers => true,
        };
        // A client certificate gives a server nothing that it could use.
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
