//! Looks up the DNS SRV records that list a cluster's servers.

use std::str::FromStr;

use domain::base::iana::Rtype;
use domain::base::name::Name;
use domain::rdata::Srv;
use domain::resolv::StubResolver;

pub(crate) struct Record {
    pub host: String,
    pub port: u16,
    priority: u16,
    weight: u16,
}

/// A client URL, with the priority and weight of its SRV record.
pub(crate) struct Endpoint {
    pub url: String,
    pub priority: u16,
    pub weight: u16,
}

/// Returns the client URLs in a domain's SRV records, or an error if there are none. `name` is the suffix of the
/// service name, and may be empty.
pub(crate) async fn for_clients(
    domain: &str,
    name: &str,
    allows_plaintext: bool,
) -> Result<Vec<Endpoint>, String> {
    let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };
    let services = [("etcd-client-ssl", "https"), ("etcd-client", "http")];
    let (mut endpoints, mut failed) = (Vec::new(), Vec::new());
    for (service, scheme) in services.iter().filter(|(_, scheme)| allows_plaintext || *scheme == "https") {
        let name = format!("_{service}{suffix}._tcp.{domain}");
        match search(&name).await {
            Ok(records) => {
                endpoints.extend(records.into_iter().map(|Record { host, port, priority, weight }| {
                    Endpoint { url: format!("{scheme}://{host}:{port}"), priority, weight }
                }))
            }
            Err(why) => failed.push(format!("{name}: {why}")),
        }
    }
    if endpoints.is_empty() { Err(failed.join(" and ")) } else { Ok(endpoints) }
}

/// Looks up the SRV records for `name`, also trying the search domains in `/etc/resolv.conf`.
pub(crate) async fn search(name: &str) -> Result<Vec<Record>, String> {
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

async fn records(resolver: &StubResolver, name: &str) -> Result<Vec<Record>, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let name = Name::<Vec<u8>>::from_str(name).map_err(|error| text(&error))?;
    let response = resolver.query((name, Rtype::SRV)).await.map_err(|error| text(&error))?;
    let records = response.answer().map_err(|error| text(&error))?.limit_to_in::<Srv<_>>();
    let mut targets = Vec::new();
    for record in records {
        let record = record.map_err(|error| text(&error))?;
        let data = record.data();
        let host = data.target().to_string();
        targets.push(Record { host, port: data.port(), priority: data.priority(), weight: data.weight() });
    }
    if targets.is_empty() { Err("no such records".to_owned()) } else { Ok(targets) }
}
