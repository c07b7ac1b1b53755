//! Checks that a member's certificate names the address that the member connects from. etcd checks this, too. A
//! certificate copied to another machine is useless there.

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

/// Accepts any address if the certificate names neither hosts nor addresses.
///
/// # Errors
/// `Mismatch`.
pub(super) async fn check(der: &CertificateDer<'_>, address: IpAddr) -> Result<(), Mismatch> {
    // A socket that listens on IPv6 shows IPv4 addresses in IPv6 form.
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
    // Members of a Kubernetes service share the name `*.SERVICE.NAMESPACE.svc`.
    let is_listed = |host: &String| certificate.dns_names.iter().any(|name| matches_host(name, host));
    if !certificate.dns_names.is_empty() && reverse_lookup(address).await.iter().any(is_listed) {
        return Ok(());
    }
    Err(Mismatch { names, address })
}

/// In this check of etcd, a wildcard covers any number of labels.
fn matches_host(name: &str, host: &str) -> bool {
    let (name, host) = (name.to_ascii_lowercase(), host.trim_end_matches('.').to_ascii_lowercase());
    if name.starts_with("*.") { host.ends_with(&name[1..]) } else { host == name }
}

/// All names of an address, from the first source that has any. The system's resolver tells only one, so it is last.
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
