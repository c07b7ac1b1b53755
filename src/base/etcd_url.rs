//! Checks whether etcd can parse a peer URL. An etcd member panics when it applies a URL that it cannot parse, and
//! again at every restart.

use super::go_syntax::invalid_escape;

/// Returns whether Go's `url.Parse` accepts a URL that Decklog has accepted. Doubtful cases return `false`.
pub(crate) fn etcd_can_parse(url: &str) -> bool {
    let Some((_scheme, rest)) = url.split_once(':') else { return false };
    if rest.contains(|c: char| c.is_ascii_control() || matches!(c, '?' | '#'))
        || invalid_escape(rest.as_bytes()).is_some()
    {
        return false;
    }
    let Some(rest) = rest.strip_prefix("//") else { return true };
    let authority = rest.split_once('/').map_or(rest, |(authority, _path)| authority);
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    user.chars().all(|c| is_unreserved(c) || "!$&'()*+,;=:%@".contains(c)) && is_address(address)
}

/// Returns whether `address` is a valid host, with or without a port.
fn is_address(address: &str) -> bool {
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    let host = address.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(address, |(host, _)| host);
    let Some(ip) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) else {
        return host.chars().all(|c| is_unreserved(c) || !c.is_ascii());
    };
    // Go requires the `%` before an IPv6 zone to be escaped as `%25`.
    let (ip, zone) = ip.split_once("%25").map_or((ip, None), |(ip, zone)| (ip, Some(zone)));
    ip.parse::<std::net::Ipv6Addr>().is_ok()
        && zone.is_none_or(|zone| !zone.is_empty() && zone.chars().all(is_unreserved))
}

fn is_unreserved(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~".contains(c)
}
