//! Checks that a peer's certificate lists the address that the peer connects from, as etcd does. This makes a
//! certificate useless if it is copied to another machine.

use std::net::IpAddr;

use domain::resolv::StubResolver;
use rustls::pki_types::CertificateDer;
use tokio::net::lookup_host;
use tokio::task::spawn_blocking;

use super::certificate::Certificate;
use super::files;

#[derive(Debug, thiserror::Error)]
#[error(
    "the certificate is for {}, but the member connects from {address}; add the address to it, or start this member \
     with --peer-skip-client-san-verification",
    names.join(", ")
)]
pub struct Mismatch {
    names: Vec<String>,
    address: IpAddr,
}

/// Checks that the certificate lists `address`, or a host name that belongs to it by forward or reverse DNS. A
/// certificate without any host names or addresses is accepted from any address.
///
/// # Errors
/// `Mismatch`.
pub(super) async fn check(der: &CertificateDer<'_>, address: IpAddr) -> Result<(), Mismatch> {
    // A socket that listens on IPv6 reports IPv4 clients with IPv4-mapped addresses.
    let address = address.to_canonical();
    let Ok(certificate) = Certificate::read(der) else {
        return Err(Mismatch { names: vec!["no host".to_owned()], address });
    };
    let names = certificate.hosts();
    if names.is_empty() || certificate.is_valid_for(&address.to_string()) {
        return Ok(());
    }
    for name in certificate.dns_names.iter().filter(|name| !name.starts_with("*.")) {
        let found = lookup_host((name.as_str(), 0)).await;
        if found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address)) {
            return Ok(());
        }
    }
    // Try reverse DNS, which also covers wildcards. Members behind a Kubernetes service share the name
    // `*.SERVICE.NAMESPACE.svc`.
    let is_listed = |host: &String| certificate.dns_names.iter().any(|name| matches_host(name, host));
    if !certificate.dns_names.is_empty() && reverse_lookup(address).await.iter().any(is_listed) {
        return Ok(());
    }
    Err(Mismatch { names, address })
}

/// Checks whether a certificate's DNS `name` matches `host`. As in etcd's peer address check, a wildcard matches any
/// number of labels.
fn matches_host(name: &str, host: &str) -> bool {
    let (name, host) = (name.to_ascii_lowercase(), host.trim_end_matches('.').to_ascii_lowercase());
    if name.starts_with("*.") { host.ends_with(&name[1..]) } else { host == name }
}

/// Returns the host names for an address from the first source that has any: `/etc/hosts`, DNS, or the system's
/// resolver. The system's resolver comes last, because it returns only one name.
async fn reverse_lookup(address: IpAddr) -> Vec<String> {
    let mut hosts = spawn_blocking(move || files::local_names(address)).await.unwrap_or_default();
    if hosts.is_empty()
        && let Ok(found) = StubResolver::new().lookup_addr(address).await
    {
        hosts.extend(found.iter().map(|host| host.to_string()));
    }
    if hosts.is_empty()
        && let Ok(Ok(host)) = spawn_blocking(move || dns_lookup::lookup_addr(&address)).await
    {
        hosts.push(host);
    }
    hosts
}
