//! Access rules for HTTP. `--cors` lists the allowed origins of pages, and `--host-whitelist` the allowed hosts of
//! requests.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN,
};
use http::{HeaderMap, HeaderValue, Request, StatusCode};

use super::{HttpResponse, plain};

const ANY: &str = "*";

/// Cheap to clone.
#[derive(Clone)]
pub struct HttpAccess {
    origins: Arc<[String]>,
    hosts: Arc<[String]>,
}

fn allows(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|allowed| allowed == ANY || allowed == name)
}

impl HttpAccess {
    pub fn new(origins: &[String], hosts: &[String]) -> Self {
        Self { origins: origins.into(), hosts: hosts.into() }
    }

    /// The origin that browsers may allow for a request with these headers.
    pub fn origin(&self, request_headers: &HeaderMap) -> Option<HeaderValue> {
        if allows(&self.origins, ANY) {
            return Some(HeaderValue::from_static(ANY));
        }
        let origin = request_headers.get(ORIGIN)?;
        allows(&self.origins, origin.to_str().ok()?).then(|| origin.clone())
    }

    /// Refuses the pages of other sites, unless `--cors` names them. A member with the console needs this, because
    /// browsers reach it, perhaps with a client certificate. `*` is the default of the flag, and names no site.
    ///
    /// # Errors
    /// The answer to such a page.
    pub(crate) fn check_origin<B>(&self, request: &Request<B>) -> Result<(), Box<HttpResponse>> {
        let is_listed =
            |origin: &HeaderValue| self.origins.iter().any(|listed| listed != ANY && listed == origin);
        if foreign_origin(request).is_none_or(is_listed) {
            return Ok(());
        }
        let text = "with --enable-ui, cross-origin requests are rejected; add the origin to --cors\n";
        Err(Box::new(plain(StatusCode::FORBIDDEN, text)))
    }

    /// Protects from DNS rebinding, in which a page's own host name leads to this server. With TLS, the certificate
    /// does not match such a name.
    ///
    /// # Errors
    /// The answer to a request whose host is not allowed.
    pub fn check_host<B>(&self, request: &Request<B>) -> Result<(), Box<HttpResponse>> {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| request.uri().authority().map(|authority| authority.as_str()));
        let host = host.unwrap_or_default();
        let name = match host.strip_prefix('[') {
            Some(rest) => rest.split(']').next().unwrap_or_default(),
            None => host.rsplit_once(':').map_or(host, |(name, _)| name),
        };
        if allows(&self.hosts, name) {
            return Ok(());
        }
        let text = format!("the host {name:?} is not allowed; add it to --host-whitelist, or use TLS\n");
        Err(Box::new(plain(StatusCode::MISDIRECTED_REQUEST, &text)))
    }
}

/// The origin of the page that has sent a request, if that is another site. Browsers name it in each request that can
/// write, or whose answer the page can read.
fn foreign_origin<B>(request: &Request<B>) -> Option<&HeaderValue> {
    let (headers, authority) = (request.headers(), request.uri().authority());
    let origin = headers.get(ORIGIN)?;
    let is_same_origin = match headers.get("sec-fetch-site") {
        // Browsers send this only over TLS and to loopback. It stays true behind a proxy that changes the host.
        Some(site) => site == "same-origin",
        None => {
            let host = headers.get(HOST).and_then(|host| host.to_str().ok());
            let host = host.or(authority.map(|authority| authority.as_str()));
            let site = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
            site.is_some_and(|(_, site)| Some(site) == host)
        }
    };
    (!is_same_origin).then_some(origin)
}

/// Lets pages of an origin read an answer.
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
        let list = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        let some = HttpAccess::new(&list(&["https://a.example"]), &list(&["store.example", "::1"]));
        let all = HttpAccess::new(&list(&["*"]), &[]);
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
