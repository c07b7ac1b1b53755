//! Access rules for HTTP requests. `--cors` lists the origins of web pages that may send requests, and
//! `--host-whitelist` lists the allowed `Host` headers.
//!
//! A browser lets any page send requests to `localhost` or a private network, possibly with a client certificate. It
//! adds an `Origin` header to every request that can write, so without these flags, such a request must come from a
//! page that this member has served. Other clients send no `Origin`, and are not affected.

use std::net::IpAddr;
use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN,
};
use http::{HeaderMap, HeaderValue, Request, StatusCode};

use super::{HttpResponse, plain};
use crate::api::rpc::Caller;
use crate::config::Config;

const ANY: &str = "*";

/// The allowed origins and hosts. Cheap to clone.
#[derive(Clone)]
pub struct HttpAccess {
    /// The value of `--cors`, which is empty by default.
    origins: Arc<[String]>,
    /// The value of `--host-whitelist`, which is empty by default.
    hosts: Arc<[String]>,
    /// The hosts of `--advertise-client-urls`.
    advertised: Arc<[String]>,
    serves_ui: bool,
}

/// The reason for rejecting an HTTP request.
pub(crate) enum AccessRefusal {
    Origin,
    Host(String),
}

fn allows(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|allowed| allowed == ANY || allowed == name)
}

impl HttpAccess {
    pub fn new(config: &Config) -> Self {
        Self {
            origins: config.listen.origins.as_slice().into(),
            hosts: config.listen.hosts.as_slice().into(),
            advertised: config.member.advertise_client_urls.iter().map(|url| url.host().to_owned()).collect(),
            serves_ui: config.serves_ui,
        }
    }

    /// Returns the `Access-Control-Allow-Origin` value for a request, or `None` if its origin is not allowed.
    pub fn origin(&self, request_headers: &HeaderMap) -> Option<HeaderValue> {
        // A page can make a browser cache the response to a GET request that has no `Origin`. With `*` in that
        // response, the page could then read it from the cache, without a request that the member could reject.
        if self.origins.is_empty() {
            return None;
        }
        if allows(&self.origins, ANY) {
            return Some(HeaderValue::from_static(ANY));
        }
        let origin = request_headers.get(ORIGIN)?;
        allows(&self.origins, origin.to_str().ok()?).then(|| origin.clone())
    }

    /// Checks the origin and the host of a request.
    ///
    /// The host matters because of DNS rebinding, in which a page's own host name resolves to this server, so that its
    /// requests look same-origin. TLS connections need no such check, because the certificate would not match the name.
    pub(crate) fn check<B>(&self, request: &Request<B>, caller: &Caller) -> Result<(), AccessRefusal> {
        if !caller.is_secure {
            self.check_host(request)?;
        }
        let origin = request.headers().get(ORIGIN).cloned().or_else(|| implied_origin(request));
        let Some(origin) = origin.filter(|origin| !self.lists(origin)) else {
            return Ok(());
        };
        // Browsers send `Sec-Fetch-Site` only over TLS and to loopback addresses, so never after DNS rebinding. It
        // remains correct behind a proxy that rewrites the host.
        if let Some(site) = request.headers().get("sec-fetch-site") {
            return if site == "same-origin" { Ok(()) } else { Err(AccessRefusal::Origin) };
        }
        let site = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        if site.is_none_or(|(_, site)| site != authority(request)) {
            return Err(AccessRefusal::Origin);
        }
        let name = host_name(request);
        if caller.is_secure || !self.hosts.is_empty() || self.is_own_name(name) {
            return Ok(());
        }
        Err(AccessRefusal::Host(name.to_owned()))
    }

    /// Checks the host of a request without TLS against `--host-whitelist`.
    pub(crate) fn check_host<B>(&self, request: &Request<B>) -> Result<(), AccessRefusal> {
        let name = host_name(request);
        if allows(&self.hosts, name) { Ok(()) } else { Err(AccessRefusal::Host(name.to_owned())) }
    }

    /// Checks whether `--cors` allows an origin. `*` does not count on a member that serves the console, because the
    /// browsers that connect to it may have a client certificate, which any page could then use.
    fn lists(&self, origin: &HeaderValue) -> bool {
        self.origins.iter().any(|listed| if listed == ANY { !self.serves_ui } else { listed == origin })
    }

    /// Checks that a stranger cannot point a host name at this server. Every public domain name has a dot.
    fn is_own_name(&self, name: &str) -> bool {
        !name.contains('.')
            || name.parse::<IpAddr>().is_ok()
            || self.advertised.iter().any(|advertised| advertised.eq_ignore_ascii_case(name))
    }
}

impl AccessRefusal {
    /// Returns the reason for the audit log.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Origin => "the origin is not in --cors",
            Self::Host(_) => "the host is not in --host-whitelist",
        }
    }

    pub fn response(&self) -> HttpResponse {
        match self {
            Self::Origin => {
                plain(StatusCode::FORBIDDEN, "cross-origin requests are rejected; add the origin to --cors\n")
            }
            Self::Host(name) => plain(
                StatusCode::MISDIRECTED_REQUEST,
                &format!("the host {name:?} is not allowed; add it to --host-whitelist, or use TLS\n"),
            ),
        }
    }
}

/// Returns the origin that a browser omits when a page reads v2 keys from its own host, as it does after DNS rebinding.
/// A browser always sends `Accept-Language`. It sends `Sec-Fetch-Mode` only over TLS and to loopback names, whereas
/// Node.js, which imitates a browser, sends it everywhere.
fn implied_origin<B>(request: &Request<B>) -> Option<HeaderValue> {
    let has = |name| request.headers().contains_key(name);
    let may_be_rebound = request.uri().path().starts_with("/v2/")
        && has("accept-language")
        && !has("sec-fetch-mode")
        && !has("sec-fetch-site");
    may_be_rebound.then(|| HeaderValue::try_from(format!("http://{}", authority(request))).ok())?
}

/// Returns the host and port to which a request is addressed.
fn authority<B>(request: &Request<B>) -> &str {
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    host.or_else(|| request.uri().authority().map(|authority| authority.as_str())).unwrap_or_default()
}

fn host_name<B>(request: &Request<B>) -> &str {
    let host = authority(request);
    match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    }
}

/// Adds the CORS headers that let pages from `origin` read a response.
pub fn allow_origin(origin: Option<HeaderValue>, headers: &mut HeaderMap) {
    let Some(origin) = origin else { return };
    let (names, methods) = ("accept, content-type, authorization", "POST, GET, OPTIONS, PUT, DELETE");
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(names));
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(methods));
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_origins_and_hosts_are_allowed() {
        let list = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Arc<[_]>>();
        let access = |origins: &[&str], hosts: &[&str]| HttpAccess {
            origins: list(origins),
            hosts: list(hosts),
            advertised: list(&[]),
            serves_ui: false,
        };
        let (some, all) = (access(&["https://a.example"], &["store.example", "::1"]), access(&["*"], &[]));
        let origin = |access: &HttpAccess, name: &'static str| {
            let request_headers = HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static(name))]);
            access.origin(&request_headers).map(|value| value.to_str().expect("origin is text").to_owned())
        };
        assert_eq!(origin(&some, "https://a.example").as_deref(), Some("https://a.example"));
        assert_eq!(origin(&some, "https://b.example"), None);
        assert_eq!(origin(&all, "https://b.example").as_deref(), Some("*"));
        for (host, is_allowed) in [
            ("store.example:2379", true),
            ("store.example", true),
            ("[::1]:2379", true),
            ("[::2]:2379", false),
            ("other.example:2379", false),
            ("", false),
        ] {
            let request = Request::builder().header(HOST, host).body(()).expect("valid request");
            assert_eq!(some.check_host(&request).is_ok(), is_allowed, "{host}");
            assert!(all.check_host(&request).is_ok());
        }
    }
}
