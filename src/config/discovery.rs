//! Reads the flags for discovery, which finds a cluster's initial members when `--initial-cluster` is not set.

use std::fmt;
use std::time::Duration;

use super::values::Values;
use super::{Error, MemberConfig, TlsConfig, Url, member, tls};

/// How to discover the initial members, and the flags that describe this member.
#[derive(Clone)]
pub struct Discovery {
    pub method: DiscoveryMethod,
    /// All flag values. They are kept because this member's configuration can be built only after discovery has found
    /// the initial members.
    values: Values,
}

#[derive(Clone, Debug)]
pub enum DiscoveryMethod {
    /// The SRV records `_etcd-server-ssl._tcp` and `_etcd-server._tcp` of a domain. A non-empty suffix is appended to
    /// the service names as `-SUFFIX`.
    Dns { domain: String, suffix: String },
    /// A discovery service: another cluster in which each initial member registers itself.
    Service(Box<DiscoveryService>),
}

#[derive(Clone, Debug)]
pub struct DiscoveryService {
    pub endpoints: Vec<String>,
    pub token: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    /// Whether endpoints without a scheme use TLS. As in etcdctl, any TLS flag enables it.
    pub is_secure: bool,
    pub tls: TlsConfig,
    /// The user name and the password for the discovery service.
    pub user: Option<(String, String)>,
}

impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.method.fmt(f)
    }
}

impl Discovery {
    /// # Errors
    /// `HalfOfDiscovery` when only one of `--discovery-endpoints` and `--discovery-token` is given.
    pub fn of(values: &mut Values) -> Result<Option<Self>, Error> {
        let method = if values.is_given("discovery-srv") {
            let text = |flag| values.text(flag).trim().to_owned();
            DiscoveryMethod::Dns { domain: text("discovery-srv"), suffix: text("discovery-srv-name") }
        } else if values.is_given("discovery-endpoints") || values.is_given("discovery-token") {
            for (given, missing) in
                [("discovery-endpoints", "discovery-token"), ("discovery-token", "discovery-endpoints")]
            {
                if !values.is_given(missing) {
                    let given = values.setting(given);
                    return Err(Error::HalfOfDiscovery { missing: given.sibling(missing), given });
                }
            }
            DiscoveryMethod::Service(Box::new(service(values)?))
        } else {
            return Ok(None);
        };
        if let DiscoveryMethod::Service(service) = &method {
            values.imply("initial-cluster-token", &service.token, "discovery-token");
        }
        Ok(Some(Self { method, values: values.clone() }))
    }

    /// Returns the peer URLs that this member advertises.
    pub fn own_urls(&self) -> Vec<Url> {
        self.values.urls("initial-advertise-peer-urls")
    }

    /// Builds this member's configuration from the discovered members. `initial_cluster` has the format of
    /// `--initial-cluster`.
    ///
    /// # Errors
    /// When the list is not valid, or does not include this member.
    pub fn member(&self, initial_cluster: &str) -> Result<MemberConfig, Error> {
        let mut values = self.values.clone();
        let origin = match self.method {
            DiscoveryMethod::Dns { .. } => "discovery-srv",
            DiscoveryMethod::Service(_) => "discovery-endpoints",
        };
        values.imply("initial-cluster", initial_cluster, origin);
        let name = values.text("name").to_owned();
        member::build(&values, &name, None)
    }
}

fn service(values: &Values) -> Result<DiscoveryService, Error> {
    let text = |flag| values.text(flag).trim().to_owned();
    let endpoints = text("discovery-endpoints");
    // Without `--discovery-password`, `--discovery-user` may have the form `name:password`.
    let user = match (text("discovery-user"), text("discovery-password")) {
        (user, _) if user.is_empty() => None,
        (user, password) if password.is_empty() => Some(
            user.split_once(':')
                .map_or((user.clone(), password), |(name, password)| (name.to_owned(), password.to_owned())),
        ),
        given => Some(given),
    };
    Ok(DiscoveryService {
        endpoints: endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect(),
        token: text("discovery-token"),
        dial_timeout: values.duration("discovery-dial-timeout"),
        request_timeout: values.duration("discovery-request-timeout"),
        keepalive_time: values.duration("discovery-keepalive-time"),
        keepalive_timeout: values.duration("discovery-keepalive-timeout"),
        is_secure: !values.bool("discovery-insecure-transport")
            || values.bool("discovery-insecure-skip-tls-verify")
            || ["discovery-cacert", "discovery-cert"]
                .into_iter()
                .any(|flag| tls::file(values, flag).is_some()),
        tls: TlsConfig::of_client(
            tls::file(values, "discovery-cacert"),
            tls::key_pair(values, "discovery-cert", "discovery-key")?,
            values.bool("discovery-insecure-skip-tls-verify"),
        ),
        user,
    })
}
