//! Chooses the key exchange group of a handshake.
//!
//! A TLS 1.3 client sends a key share for the group that it lists first, usually X25519. A rustls server ignores both
//! that order and its own, and prefers P-384 and P-521 whenever the client supports them. The client must then send a
//! second hello, and both ends use a slower curve. A server therefore has a second configuration without those curves.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

use super::Error;
use super::p521::P521;

/// The supported groups, in the order in which a client offers them.
pub(super) static ALL: [&dyn SupportedKxGroup; 5] = [X25519MLKEM768, X25519, SECP256R1, SECP384R1, &P521];
const FAST_CURVES: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];
const SLOW_CURVES: [NamedGroup; 2] = [NamedGroup::secp384r1, NamedGroup::secp521r1];

/// The configurations of a server, which differ only in their groups. Both prefer ML-KEM if the client supports it.
#[derive(Clone)]
pub(super) struct ServerConfigs {
    with_slow_curves: Arc<ServerConfig>,
    without_slow_curves: Arc<ServerConfig>,
}

impl ServerConfigs {
    /// Calls `build` with `provider`, and with a copy that lacks the slow curves.
    pub(super) fn new(
        provider: &Arc<CryptoProvider>,
        build: impl Fn(Arc<CryptoProvider>) -> Result<ServerConfig, Error>,
    ) -> Result<Self, Error> {
        let mut fast = CryptoProvider::clone(provider);
        fast.kx_groups.retain(|group| !SLOW_CURVES.contains(&group.name()));
        Ok(Self {
            with_slow_curves: Arc::new(build(provider.clone())?),
            without_slow_curves: Arc::new(build(Arc::new(fast))?),
        })
    }

    /// Returns the configurations with the opposite order of preference for HTTP versions.
    pub(super) fn with_reversed_alpn(mut self) -> Self {
        for config in [&mut self.with_slow_curves, &mut self.without_slow_curves] {
            Arc::make_mut(config).alpn_protocols.reverse();
        }
        self
    }

    /// Returns the configuration that selects the first supported curve in the client's list.
    pub(super) fn for_client(self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let mut offered = hello.named_groups().unwrap_or_default().iter();
        match offered.find(|group| FAST_CURVES.contains(group) || SLOW_CURVES.contains(group)) {
            Some(first) if SLOW_CURVES.contains(first) => self.with_slow_curves,
            _ => self.without_slow_curves,
        }
    }
}
