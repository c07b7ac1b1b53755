//! The flags for discovery, which finds the first members of a cluster when no flag names them.

use std::fmt;
use std::time::Duration;

use super::values::Values;
use super::{Error, MemberConfig, TlsConfig, Url, member, tls};

/// How to find the members, and the flags that describe this one.
#[derive(Clone)]
pub struct Discovery {
    pub method: DiscoveryMethod,
    /// All given values. This member's identity depends on the members that are found.
    values: Values,
}

#[derive(Clone, Debug)]
pub enum DiscoveryMethod {
    /// SRV records of a domain: `_etcd-server-ssl._tcp` and `_etcd-server._tcp`, with `-SUFFIX` when there is one.
    Dns { domain: String, suffix: String },
    /// Another cluster, in which each member registers itself.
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
    pub is_secure: bool,
    pub tls: TlsConfig,
    /// Name and password.
    pub user: Option<(String, String)>,
}

impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.method.fmt(f)
    }
}

impl Discovery {
    /// # Errors
    /// `HalfOfDiscovery` when only one of the service's two required flags is given.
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

    /// The URLs at which the other members reach this one.
    pub fn own_urls(&self) -> Vec<Url> {
        self.values.urls("initial-advertise-peer-urls")
    }

    /// The configuration of this member in the cluster that was found. `initial_cluster` has the form of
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
    // `name:password`, when the password has no flag of its own.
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
        is_secure: !values.bool("discovery-insecure-transport"),
        tls: TlsConfig::of_client(
            tls::file(values, "discovery-cacert"),
            tls::key_pair(values, "discovery-cert", "discovery-key")?,
            values.bool("discovery-insecure-skip-tls-verify"),
        ),
        user,
    })
}
