//! Access rules for HTTP requests. `--cors` lists the origins of web pages that may send requests, and
//! `--host-whitelist` lists the allowed `Host` headers.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN,
};
use http::{HeaderMap, HeaderValue, Request, StatusCode};

use super::{HttpResponse, plain};

const ANY: &str = "*";

/// The allowed origins (`--cors`) and hosts (`--host-whitelist`). Cheap to clone.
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

    /// Returns the `Access-Control-Allow-Origin` value for a request, or `None` if its origin is not allowed.
    pub fn origin(&self, request_headers: &HeaderMap) -> Option<HeaderValue> {
        if allows(&self.origins, ANY) {
            return Some(HeaderValue::from_static(ANY));
        }
        let origin = request_headers.get(ORIGIN)?;
        allows(&self.origins, origin.to_str().ok()?).then(|| origin.clone())
    }

    /// Rejects a cross-origin request unless `--cors` lists its origin. A member that serves the web console needs
    /// this, because browsers connect to it, possibly with a client certificate that another site's page could misuse.
    /// `*` does not allow any origin here, because it is the flag's default.
    ///
    /// # Errors
    /// The response that rejects the request.
    pub(crate) fn check_origin<B>(&self, request: &Request<B>) -> Result<(), Box<HttpResponse>> {
        let is_listed =
            |origin: &HeaderValue| self.origins.iter().any(|listed| listed != ANY && listed == origin);
        if foreign_origin(request).is_none_or(is_listed) {
            return Ok(());
        }
        let text = "with --enable-ui, cross-origin requests are rejected; add the origin to --cors\n";
        Err(Box::new(plain(StatusCode::FORBIDDEN, text)))
    }

    /// Checks the request's host against `--host-whitelist`. This prevents DNS rebinding, in which a web page's own
    /// host name resolves to this server. TLS connections need no check, because the server's certificate would not
    /// match such a name.
    ///
    /// # Errors
    /// The response that rejects the request.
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

/// Returns the `Origin` header of a cross-origin request, or `None` for any other request. Browsers send that header
/// with every request that can write, or whose response the page can read.
fn foreign_origin<B>(request: &Request<B>) -> Option<&HeaderValue> {
    let (headers, authority) = (request.headers(), request.uri().authority());
    let origin = headers.get(ORIGIN)?;
    let is_same_origin = match headers.get("sec-fetch-site") {
        // Browsers send `Sec-Fetch-Site` only over TLS and to loopback addresses. It remains correct behind a proxy
        // that rewrites the host.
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
