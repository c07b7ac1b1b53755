//! Warns about settings that have no effect without another setting. They are not rejected, because etcd accepts them.

use super::values::Values;
use super::{ListenConfig, Url, flags};

pub(super) fn warnings(values: &Values, listen: &ListenConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut need = |flags: &[&'static str], is_met: bool, what: &str| {
        for flag in flags.iter().copied().filter(|flag| !is_met && values.is_changed(flag)) {
            warnings.push(format!("{} has no effect: it requires {what}", values.setting(flag)));
        }
    };
    let client_tls =
        listen.client.iter().chain(&listen.client_http).chain(&listen.metrics).any(Url::is_secure);
    // While a cluster switches to TLS, a member with a certificate may connect to peers over https before it listens on
    // https itself.
    let peer_tls = listen.peer.iter().any(Url::is_secure) || values.is_given("peer-cert-file");
    need(&["client-cert-allowed-cn", "client-cert-allowed-hostname"], client_tls, "https client URLs");
    need(
        &["peer-trusted-ca-file", "peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"],
        peer_tls,
        "https peer URLs",
    );
    need(&["tls-min-version", "tls-max-version", "cipher-suites"], client_tls || peer_tls, "an https URL");
    let uses_auto_tls = values.bool("auto-tls") || values.bool("peer-auto-tls");
    need(&["self-signed-cert-validity"], uses_auto_tls, "--auto-tls or --peer-auto-tls");

    let is_jwt = values.text("auth-token").trim().starts_with("jwt");
    need(&["auth-token-ttl"], !is_jwt, "simple tokens; for jwt, use the ttl option");
    need(&["auth-token"], is_jwt, "jwt, because simple tokens take no options");

    let retention = values.text("auto-compaction-retention").trim();
    let compacts = !retention.starts_with('-') && retention.contains(|digit| matches!(digit, '1'..='9'));
    need(&["auto-compaction-mode", "auto-compaction-retention"], compacts, "a retention above 0");
    need(&["compact-when-full"], values.signed("quota-backend-bytes") >= 0, "a storage quota");

    need(&["discovery-srv-name"], values.is_given("discovery-srv"), "--discovery-srv");
    let for_service = |name: &&str| name.starts_with("discovery-") && !name.starts_with("discovery-srv");
    let honoured = flags::all().filter(|flag| matches!(flag.action, flags::FlagEffect::Honoured(_)));
    let for_service: Vec<_> = honoured.map(|flag| flag.name).filter(for_service).collect();
    need(&for_service, values.is_given("discovery-endpoints"), "--discovery-endpoints");
    warnings
}
