//! Finds the initial members of a new cluster, through DNS or a discovery service.

mod dns;
mod service;

use crate::config::{self, Discovery, DiscoveryMethod, MemberConfig};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot find the members of the cluster: error querying DNS SRV records for {0}")]
    Dns(String),
    #[error(
        "cannot find the members of the cluster: cannot find local etcd member {name:?} in SRV records; the records of \
         {domain} list {found}, but --initial-advertise-peer-urls has none of them"
    )]
    NotInDns { name: String, domain: String, found: String },
    /// The discovery service failed or refused this member. The message matches etcd's, where etcd has an equivalent.
    #[error("cannot find the members of the cluster: discovery: {0}")]
    Service(String),
    #[error(transparent)]
    Tls(#[from] crate::net::tls::Error),
    #[error(transparent)]
    Config(#[from] config::Error),
}

/// Finds the members of a new cluster, and returns this member's configuration. With a discovery service, waits for the
/// members without a time limit.
///
/// # Errors
/// Only permanent errors, which waiting would not resolve.
pub async fn find(name: &str, local: &MemberConfig, discovery: &Discovery) -> Result<MemberConfig, Error> {
    let found = match &discovery.method {
        DiscoveryMethod::Dns { domain, suffix } => {
            dns::members((name, &discovery.own_urls()), (domain, suffix)).await?
        }
        DiscoveryMethod::Service(service) => {
            let urls = discovery.own_urls();
            let registration: Vec<_> = urls.iter().map(|url| format!("{name}={url}")).collect();
            service::join(service, local.id, &registration.join(",")).await?
        }
    };
    tracing::info!(cluster = found, "found the members of the cluster");
    Ok(discovery.member(&found)?)
}
