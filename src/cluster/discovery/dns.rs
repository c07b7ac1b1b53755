//! SRV records: one for each member, by the scheme of its peer URL.

use std::net::SocketAddr;
use std::str::FromStr;

use domain::base::iana::Rtype;
use domain::base::name::Name;
use domain::rdata::Srv;
use domain::resolv::StubResolver;
use tokio::net::lookup_host;

use super::Error;
use crate::config::Url;

/// Service and scheme, in etcd's order.
const SERVICES: [(&str, &str); 2] = [("etcd-server-ssl", "https"), ("etcd-server", "http")];

/// All members, in the form of `--initial-cluster`. This member is recognised by its address. The others get numbers as
/// names.
pub async fn members(
    (name, own_urls): (&str, &[Url]),
    (domain, suffix): (&str, &str),
) -> Result<String, Error> {
    let mut own = Vec::new();
    for url in own_urls {
        own.extend(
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
        for (host, port) in records {
            let found = addresses((&host, port)).await;
            let is_own = found.iter().any(|address| own.contains(&(scheme, *address)));
            // This member's address under the other scheme is no further member.
            if !is_own && own.iter().any(|(_, address)| found.contains(address)) {
                failed
                    .push(format!("_{service}: {host}:{port} is this member, but it does not use {scheme}"));
                continue;
            }
            let member = if is_own { name.to_owned() } else { members.len().to_string() };
            members.push((is_own, format!("{member}={scheme}://{host}:{port}")));
        }
    }
    let all: Vec<_> = members.iter().map(|(_, member)| member.as_str()).collect();
    match members.iter().any(|(is_own, _)| *is_own) {
        true => Ok(all.join(",")),
        false if all.is_empty() => Err(Error::Dns(failed.join("; "))),
        false => {
            Err(Error::NotInDns { name: name.to_owned(), domain: domain.to_owned(), found: all.join(",") })
        }
    }
}

/// The records of a name, which is completed by the search domains of `/etc/resolv.conf`.
async fn search(name: &str) -> Result<Vec<(String, u16)>, String> {
    let resolver = StubResolver::new();
    let options = resolver.options();
    let domains = options.search.as_slice().iter().filter(|domain| !domain.is_root() && !name.ends_with('.'));
    let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
    let is_tried_first = name.matches('.').count() >= options.ndots;
    names.insert(if is_tried_first { 0 } else { names.len() }, name.to_owned());
    let mut failed = String::new();
    for full_name in names {
        match records(&resolver, &full_name).await {
            Ok(records) => return Ok(records),
            Err(why) if full_name == name => failed = why,
            Err(error) => tracing::debug!(name = full_name, error, "a search domain has no SRV records"),
        }
    }
    Err(failed)
}

/// Host and port of each record.
async fn records(resolver: &StubResolver, name: &str) -> Result<Vec<(String, u16)>, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let name = Name::<Vec<u8>>::from_str(name).map_err(|error| text(&error))?;
    let answer = resolver.query((name, Rtype::SRV)).await.map_err(|error| text(&error))?;
    let records = answer.answer().map_err(|error| text(&error))?.limit_to_in::<Srv<_>>();
    let mut targets = Vec::new();
    for record in records {
        let record = record.map_err(|error| text(&error))?;
        targets.push((record.data().target().to_string(), record.data().port()));
    }
    if targets.is_empty() { Err("no such records".to_owned()) } else { Ok(targets) }
}

/// Empty when the name does not resolve.
async fn addresses(host: (&str, u16)) -> Vec<SocketAddr> {
    lookup_host(host).await.map(Iterator::collect).unwrap_or_default()
}
