//! Looks up SRV records, which name the servers of a cluster.

use std::str::FromStr;

use domain::base::iana::Rtype;
use domain::base::name::Name;
use domain::rdata::Srv;
use domain::resolv::StubResolver;

/// The records of a name, which is completed by the search domains of `/etc/resolv.conf`.
pub(crate) async fn search(name: &str) -> Result<Vec<(String, u16)>, String> {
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
