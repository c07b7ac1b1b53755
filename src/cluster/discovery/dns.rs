//! SRV records: one for each member, by the scheme of its peer URL.

use std::net::SocketAddr;

use tokio::net::lookup_host;

use super::Error;
use crate::config::Url;
use crate::net::srv::{Record, search};

/// Service and scheme, in etcd's order.
const SERVICES: [(&str, &str); 2] = [("etcd-server-ssl", "https"), ("etcd-server", "http")];

/// All members, in the form of `--initial-cluster`. This member is recognised by its address. The others get numbers as
/// names.
pub async fn members(
    (name, local_urls): (&str, &[Url]),
    (domain, suffix): (&str, &str),
) -> Result<String, Error> {
    let mut local_addresses = Vec::new();
    for url in local_urls {
        local_addresses.extend(
            addresses((url.host(), url.port())).await.into_iter().map(|address| (url.scheme(), address)),
        );
    }
    let (mut members, mut failed) = (Vec::new(), Vec::new());
    for (service, scheme) in SERVICES {
        let service = if suffix.is_empty() { service.to_owned() } else { format!("{service}-{suffix}") };
        let records = match search(&format!("_{service}._tcp.{domain}")).await {
            Ok(records) => records,
            Err(why) => {
                failed.push(format!("_{service}: {why}"));
                continue;
            }
        };
        for Record { host, port, .. } in records {
            let found = addresses((&host, port)).await;
            let is_local = found.iter().any(|address| local_addresses.contains(&(scheme, *address)));
            // This member's address under the other scheme is no further member.
            if !is_local && local_addresses.iter().any(|(_, address)| found.contains(address)) {
                failed
                    .push(format!("_{service}: {host}:{port} is this member, but it does not use {scheme}"));
                continue;
            }
            let member = if is_local { name.to_owned() } else { members.len().to_string() };
            members.push((is_local, format!("{member}={scheme}://{host}:{port}")));
        }
    }
    let all: Vec<_> = members.iter().map(|(_, member)| member.as_str()).collect();
    match members.iter().any(|(is_local, _)| *is_local) {
        true => Ok(all.join(",")),
        false if all.is_empty() => Err(Error::Dns(failed.join("; "))),
        false => {
            Err(Error::NotInDns { name: name.to_owned(), domain: domain.to_owned(), found: all.join(",") })
        }
    }
}

/// Empty when the name does not resolve.
async fn addresses(host: (&str, u16)) -> Vec<SocketAddr> {
    lookup_host(host).await.map(Iterator::collect).unwrap_or_default()
}
