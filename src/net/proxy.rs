//! HTTP proxy support for the command-line tools, by the rules of Go's gRPC. `HTTPS_PROXY` applies to all TCP
//! endpoints, including those without TLS. Loopback addresses and the hosts in `NO_PROXY` are reached directly. Members
//! never use a proxy.

use std::net::IpAddr;
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use url::Url;

use super::dial::connect;

const MAX_RESPONSE_BYTES: usize = 16 << 10;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proxy {
    variable: &'static str,
    /// The proxy's URL, which may contain a password. It is parsed on each use, so that an invalid URL does not affect
    /// direct connections.
    url: String,
    exceptions: String,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").finish_non_exhaustive()
    }
}

impl Proxy {
    pub(crate) fn from_env() -> Option<Self> {
        let first = |names: [&'static str; 2]| {
            names
                .into_iter()
                .find_map(|name| Some((name, std::env::var(name).ok().filter(|text| !text.is_empty())?)))
        };
        let (variable, url) = first(["HTTPS_PROXY", "https_proxy"])?;
        Some(Self {
            variable,
            url,
            exceptions: first(["NO_PROXY", "no_proxy"]).unwrap_or_default().1.to_lowercase(),
        })
    }

    pub(super) fn variable(&self) -> &'static str {
        self.variable
    }

    pub(super) fn applies_to(&self, host: &str, port: u16) -> bool {
        let host = host.to_lowercase();
        let is_local_address = |address: IpAddr| address.is_loopback() || address.is_unspecified();
        let is_local = host == "localhost" || host.parse().is_ok_and(is_local_address);
        !is_local && !self.exceptions.split(',').any(|exception| covers(exception.trim(), &host, port))
    }

    /// Opens a tunnel to `authority`, which is `host:port`.
    pub(super) async fn connect(&self, authority: &str) -> io::Result<TcpStream> {
        // As in Go, the scheme may be left out.
        let scheme = if self.url.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{}", self.url)).ok().filter(|url| url.scheme() == "http");
        let url = url.ok_or_else(|| io::Error::other("the proxy must have the form http://HOST:PORT"))?;
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let mut stream = connect(host, url.port().unwrap_or(80)).await?;
        let mut request = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n");
        if !url.username().is_empty() {
            let user = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let user = STANDARD.encode(percent_decode_str(&user).collect::<Vec<_>>());
            request += &format!("Proxy-Authorization: Basic {user}\r\n");
        }
        stream.write_all(format!("{request}\r\n").as_bytes()).await?;
        // Read the proxy's response byte by byte, so as not to consume the server's first bytes, which may follow
        // immediately.
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            if response.len() == MAX_RESPONSE_BYTES {
                return Err(io::Error::other("the proxy does not speak HTTP"));
            }
            let byte = stream.read_u8().await;
            response
                .push(byte.map_err(|error| io::Error::other(format!("the proxy did not respond: {error}")))?);
        }
        let response = String::from_utf8_lossy(&response);
        match response.lines().next().unwrap_or_default() {
            status if status.split(' ').nth(1) == Some("200") => Ok(stream),
            status => Err(io::Error::other(format!("the proxy responded with {status:?}"))),
        }
    }
}

/// Checks whether a `NO_PROXY` entry matches the host and port. An entry is `*`, a CIDR network, or a host with an
/// optional port. A host name also matches its subdomains. With a leading `.` or `*.`, it matches only the subdomains.
fn covers(exception: &str, host: &str, port: u16) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if let Some((network, bits)) = exception.split_once('/') {
        let network = network.parse().ok().zip(bits.parse().ok());
        return address
            .zip(network)
            .is_some_and(|(address, (network, bits))| is_within(address, network, bits));
    }
    let name = match exception.rsplit_once(':').filter(|_| exception.parse::<IpAddr>().is_err()) {
        Some((name, entry_port)) if entry_port.parse() == Ok(port) => name,
        Some((_, entry_port)) if !entry_port.ends_with(']') => return false,
        _ => exception,
    };
    let name = name.trim_matches(['[', ']']);
    match (name.trim_start_matches('*').strip_prefix('.'), address) {
        _ if name == "*" => true,
        (_, Some(address)) => name.parse() == Ok(address),
        (Some(domain), None) => host.ends_with(&format!(".{domain}")),
        (None, None) => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
    }
}

fn is_within(address: IpAddr, network: IpAddr, bits: u32) -> bool {
    match (address, network) {
        (IpAddr::V4(address), IpAddr::V4(network)) => {
            (address.to_bits() ^ network.to_bits()).leading_zeros() >= bits
        }
        (IpAddr::V6(address), IpAddr::V6(network)) => {
            (address.to_bits() ^ network.to_bits()).leading_zeros() >= bits
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_follow_the_rules_of_go() {
        let is_direct = |exceptions: &str, host| {
            !Proxy { variable: "", url: String::new(), exceptions: exceptions.to_owned() }
                .applies_to(host, 2379)
        };
        for (exceptions, direct, proxied) in [
            ("", "localhost", "a"),
            ("", "127.0.0.2", "10.0.0.1"),
            ("", "::1", "fd00::1"),
            ("x, b.c", "A.b.c", "ab.c"),
            ("b.c", "b.c", "c"),
            (".b.c", "a.b.c", "b.c"),
            ("*.b.c", "a.b.c", "b.c"),
            ("a:2379,b:1", "a", "b"),
            ("10.0.0.0/9", "10.127.0.1", "10.128.0.1"),
            ("10.0.0.1,0.2", "10.0.0.1", "10.0.0.2"),
            ("fd00::/8", "fd00::1", "fe00::1"),
            ("fd00::1", "fd00:0::1", "fd00::2"),
            ("[fd00::1]:2379,[fd00::2]:1", "fd00::1", "fd00::2"),
        ] {
            assert!(is_direct(exceptions, direct) && !is_direct(exceptions, proxied), "{exceptions}");
        }
        assert!(is_direct("*", "a") && is_direct("*", "10.0.0.1"));
    }
}
