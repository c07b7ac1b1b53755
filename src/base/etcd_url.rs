//! The peer URLs that etcd can parse. A member of etcd panics when it applies any other, and again at each start.

/// Whether Go's `url.Parse` accepts a URL that Decklog has accepted. In doubt, the answer is no.
pub(crate) fn etcd_can_parse(url: &str) -> bool {
    let Some((_scheme, rest)) = url.split_once(':') else { return false };
    if rest.contains(|c: char| c.is_ascii_control() || matches!(c, '?' | '#')) || !has_valid_escapes(rest) {
        return false;
    }
    let Some(rest) = rest.strip_prefix("//") else { return true };
    let authority = rest.split_once('/').map_or(rest, |(authority, _path)| authority);
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    user.chars().all(|c| is_unreserved(c) || "!$&'()*+,;=:%@".contains(c)) && is_address(address)
}

/// A host, with or without a port.
fn is_address(address: &str) -> bool {
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    let host = address.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(address, |(host, _)| host);
    let Some(ip) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) else {
        return host.chars().all(|c| is_unreserved(c) || !c.is_ascii());
    };
    // The `%` before a zone must be escaped.
    let (ip, zone) = ip.split_once("%25").map_or((ip, None), |(ip, zone)| (ip, Some(zone)));
    ip.parse::<std::net::Ipv6Addr>().is_ok()
        && zone.is_none_or(|zone| !zone.is_empty() && zone.chars().all(is_unreserved))
}

fn is_unreserved(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~".contains(c)
}

fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(is_escape)
}
