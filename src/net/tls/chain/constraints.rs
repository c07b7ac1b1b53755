//! Checks name constraints, which limit the hosts, IP addresses, URIs and email addresses that a CA may issue
//! certificates for. See RFC 5280, section 4.2.1.10.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::prelude::GeneralName::{self, DNSName, IPAddress, RFC822Name, URI};
use x509_parser::prelude::{GeneralSubtree, NameConstraints, X509Certificate};

use super::{Defect, form};

/// The maximum number of comparisons between a name and a constraint, for one CA.
const MAX_COMPARISONS: usize = 250_000;

/// Checks all alternative names of the certificates below `ca` against its name constraints, including names that this
/// connection does not use.
pub(super) fn check(ca: &X509Certificate<'_>, below: &[&X509Certificate<'_>]) -> Result<(), Defect> {
    let Some(limits) = ca.name_constraints().ok().flatten() else { return Ok(()) };
    let names = below.iter().flat_map(|certificate| form::names(certificate));
    let mut names = names.filter(|name| applies_to(name));
    if names.clone().count() * all_constraints(limits.value).count() > MAX_COMPARISONS {
        return Err(Defect::Malformed("it has too many name constraints for this many names"));
    }
    match names.find(|name| !allows(limits.value, name)) {
        Some(name) => Err(Defect::Name(name.to_string())),
        None => Ok(()),
    }
}

/// Checks whether etcd supports name constraints for this kind of name.
pub(super) fn applies_to(name: &GeneralName<'_>) -> bool {
    matches!(name, DNSName(_) | IPAddress(_) | URI(_) | RFC822Name(_))
}

/// Returns all name constraints of a CA, both permitted and excluded.
pub(super) fn all_constraints<'a>(
    limits: &'a NameConstraints<'a>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    listed(&limits.permitted_subtrees).chain(listed(&limits.excluded_subtrees))
}

pub(super) fn are_valid(limits: &NameConstraints<'_>) -> bool {
    let is_domain_constraint = |constraint: &str| {
        constraint.is_empty() || is_domain(constraint.strip_prefix('.').unwrap_or(constraint))
    };
    let is_valid = |constraint: &GeneralName<'_>| match constraint {
        RFC822Name(constraint) if constraint.contains('@') => mailbox(constraint).is_some(),
        DNSName(constraint) | RFC822Name(constraint) => is_domain_constraint(constraint),
        URI(constraint) => is_domain_constraint(constraint) && constraint.parse::<IpAddr>().is_err(),
        IPAddress(range) => matches!(range.len(), 8 | 32) && is_prefix(&range[range.len() / 2..]),
        constraint => !matches!(constraint, GeneralName::Invalid(..)),
    };
    all_constraints(limits).next().is_some() && all_constraints(limits).all(is_valid)
}

/// Returns the host of `scheme://user@host:port/path`, or `None` for a URI without a host.
pub(super) fn host_of(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once("://")?;
    let is_scheme = scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    let address = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    };
    (is_scheme && !host.is_empty()).then_some(host)
}

fn allows(limits: &NameConstraints<'_>, name: &GeneralName<'_>) -> bool {
    let is_comparable = match name {
        DNSName(host) => is_domain(host),
        URI(uri) => host_of(uri).is_some_and(|host| is_domain(host) && host.parse::<IpAddr>().is_err()),
        RFC822Name(address) => mailbox(address).is_some(),
        _ => true,
    };
    // Permitted subtrees restrict only names of their own kind. For example, a CA that lists only DNS names does not
    // restrict IP addresses.
    let permitted = listed(&limits.permitted_subtrees);
    let mut permitted =
        permitted.filter(|constraint| discriminant(*constraint) == discriminant(name)).peekable();
    is_comparable
        && (permitted.peek().is_none() || permitted.any(|constraint| covers(constraint, name)))
        && !listed(&limits.excluded_subtrees)
            .any(|constraint| covers(constraint, name) || wildcard_overlaps(name, constraint))
}

fn covers(constraint: &GeneralName<'_>, name: &GeneralName<'_>) -> bool {
    match (constraint, name) {
        (DNSName(constraint), DNSName(host)) => is_within(host, constraint),
        (URI(constraint), URI(uri)) => host_of(uri).is_some_and(|host| is_within(host, constraint)),
        (RFC822Name(constraint), RFC822Name(address)) => {
            mailbox(address).is_some_and(|(user, host)| match mailbox(constraint) {
                Some((only_user, only_host)) => user == only_user && host.eq_ignore_ascii_case(only_host),
                None => is_within(host, constraint),
            })
        }
        (IPAddress(range), IPAddress(address)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            let mut bytes = address.iter().zip(network).zip(mask);
            address.len() == network.len()
                && bytes.all(|((byte, network), mask)| byte & mask == network & mask)
        }
        _ => false,
    }
}

/// Checks whether a wildcard name can match a constraint's host, as `*.example` matches `secret.example`.
fn wildcard_overlaps(name: &GeneralName<'_>, constraint: &GeneralName<'_>) -> bool {
    let (DNSName(name), DNSName(constraint)) = (name, constraint) else { return false };
    let parents = name.split_once('.').zip(constraint.split_once('.'));
    name.starts_with('*') && parents.is_some_and(|((_, one), (_, other))| one.eq_ignore_ascii_case(other))
}

/// Checks whether `host` is within a domain constraint. `example` matches itself and all its subdomains, and `.example`
/// matches only the subdomains.
fn is_within(host: &str, constraint: &str) -> bool {
    match host.to_ascii_lowercase().strip_suffix(&constraint.to_ascii_lowercase()) {
        Some(front) => {
            constraint.is_empty() || constraint.starts_with('.') || front.is_empty() || front.ends_with('.')
        }
        None => false,
    }
}

/// Splits an email address into user and host. Returns `None` if it is invalid, or if the user is quoted, because a
/// quoted user has several spellings.
fn mailbox(address: &str) -> Option<(&str, &str)> {
    let (user, host) = address.split_once('@')?;
    (has_labels(user, b"!#$%&'*+-/=?^_`{|}~") && is_domain(host)).then_some((user, host))
}

fn is_domain(host: &str) -> bool {
    has_labels(host, b"-_*")
}

/// Checks whether `text` consists of non-empty, dot-separated labels made of letters, digits and `symbols`.
fn has_labels(text: &str, symbols: &[u8]) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || symbols.contains(&byte);
    text.split('.').all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

/// Checks whether a network mask is contiguous, with all its set bits first.
fn is_prefix(mask: &[u8]) -> bool {
    let mut rest = mask.iter().skip_while(|byte| **byte == 0xff);
    rest.next().is_none_or(|byte| byte.leading_ones() == byte.count_ones()) && rest.all(|byte| *byte == 0)
}

fn listed<'a>(subtrees: &'a Option<Vec<GeneralSubtree<'a>>>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    subtrees.iter().flatten().map(|subtree| &subtree.base)
}
