//! The web console at `/ui`. Its static files are embedded in the binary and contain no data. The page calls the JSON
//! gateway with the permissions of its user. `decklog ui` serves the same files.
//!
//! Markup in keys and values is displayed as plain text. The console uses no cookies, so a page on another site cannot
//! make use of a login.

pub(crate) mod objects;
pub(crate) mod search;

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, LOCATION, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;

/// The path from which the page gets the endpoints and the user name of `decklog ui`. A member responds with an empty
/// object.
pub(crate) const SESSION: &str = "/ui/session.json";
pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// The Content-Security-Policy: the page loads only its own files, calls only its own server, and cannot be framed.
/// Requiring trusted types makes the browser refuse to parse a string as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// Builds a table with the name, media type and content of each of the console's files.
macro_rules! files {
    ($($kind:literal: $($name:literal)+;)+) => {
        &[$($(($name, $kind, include_str!(concat!("ui/", $name)))),+),+]
    };
}

const FILES: &[(&str, &str, &str)] = files! {
    "text/html; charset=utf-8": "index.html";
    "image/svg+xml": "icon.svg";
    "text/css; charset=utf-8": "base.css" "pages.css";
    "text/javascript; charset=utf-8":
        "api.js" "browser.js" "bytes.js" "chart.js" "cluster.js" "dialog.js" "diff.js" "dom.js" "edit.js"
        "field.js" "folder.js" "format.js" "history.js" "json.js" "key.js" "keys.js" "kubernetes.js"
        "leases.js" "listing.js" "live.js" "load.js" "main.js" "metrics.js" "rights.js"
        "search.js" "space.js" "transfer.js" "tree.js" "treemap.js" "users.js" "value.js";
};

/// Serves a console request on a member. Returns `None` if the request is for another handler.
pub(crate) fn respond<B>(request: &Request<B>) -> Option<Response<Full<Bytes>>> {
    if request.uri().path() == SESSION {
        return Some(response(StatusCode::OK, JSON, "{}"));
    }
    file(request)
}

/// Serves one of the console's static files. Returns `None` if the path matches no such file.
pub(crate) fn file<B>(request: &Request<B>) -> Option<Response<Full<Bytes>>> {
    let name = match request.uri().path() {
        "/ui" => return Some(redirect()),
        "/ui/" => "index.html",
        path => path.strip_prefix("/ui/")?,
    };
    let (_, kind, content) = FILES.iter().find(|(known, ..)| *known == name)?;
    Some(match *request.method() {
        Method::GET | Method::HEAD => response(StatusCode::OK, kind, *content),
        _ => with_header(
            response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n"),
            ALLOW,
            "GET, HEAD",
        ),
    })
}

/// Returns a redirect from `/` or `/ui` to the console. The location is relative, so that it also works behind a proxy
/// that adds a path prefix.
pub(crate) fn redirect() -> Response<Full<Bytes>> {
    with_header(response(StatusCode::FOUND, TEXT, ""), LOCATION, "ui/")
}

/// Builds a response with the console's security headers.
pub(crate) fn response(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        // Disable caching, so that a browser does not mix old and new files after an upgrade.
        (CACHE_CONTROL, "no-store"),
    ];
    headers.into_iter().fold(response, |response, (name, value)| with_header(response, name, value))
}

fn with_header<B>(mut response: Response<B>, name: HeaderName, value: &'static str) -> Response<B> {
    response.headers_mut().insert(name, HeaderValue::from_static(value));
    response
}
