//! Normalizes a request's path as Go's `ServeMux` does. Percent-encoding is decoded, and a path with empty, `.` or `..`
//! segments is redirected to its clean form.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::{HttpResponse, text};
use crate::base::go_syntax::invalid_escape;

/// The bytes that Go escapes in a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// Returns the percent-decoded path of a request.
///
/// # Errors
/// The response to send instead: an error for a malformed path, or a redirect to the clean path.
pub fn path<B>(request: &Request<B>) -> Result<String, Box<HttpResponse>> {
    let given = request.uri().path();
    if given == "*" {
        return Err(empty(StatusCode::BAD_REQUEST).into());
    }
    let path = unescaped(given).ok_or_else(|| text(StatusCode::BAD_REQUEST, "400 Bad Request"))?;
    let clean = clean(&path);
    if clean != path && request.method() != Method::CONNECT {
        return Err(redirect(request, &clean).into());
    }
    // A lossy conversion is safe: all endpoint paths are valid UTF-8, so an invalid path matches none of them.
    Ok(String::from_utf8_lossy(&path).into_owned())
}

/// Percent-decodes a path. Returns `None` if a percent sign is not followed by two hexadecimal digits.
fn unescaped(path: &str) -> Option<Vec<u8>> {
    invalid_escape(path.as_bytes()).is_none().then(|| percent_decode_str(path).collect())
}

fn clean(path: &[u8]) -> Vec<u8> {
    let mut segments = Vec::new();
    for segment in path.split(|byte| *byte == b'/') {
        match segment {
            b"" | b"." => {}
            b".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    if path.ends_with(b"/") && !segments.is_empty() {
        segments.push(b"");
    }
    [b"/", segments.join(&b'/').as_slice()].concat()
}

fn redirect<B>(request: &Request<B>, path: &[u8]) -> HttpResponse {
    let mut target = percent_encode(path, ESCAPED).to_string();
    if let Some(query) = request.uri().query().filter(|query| !query.is_empty()) {
        target = format!("{target}?{}", percent_encode(query.as_bytes(), CONTROLS));
    }
    let mut response = empty(StatusCode::MOVED_PERMANENTLY);
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    if request.method() == Method::GET {
        let link = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")]
            .iter()
            .fold(target.clone(), |link, (character, entity)| link.replace(*character, entity));
        *response.body_mut() = format!("<a href=\"{link}\">Moved Permanently</a>.\n\n").into();
    }
    let target = HeaderValue::from_str(&target).expect("invisible characters are escaped");
    response.headers_mut().insert(LOCATION, target);
    response
}

fn empty(status: StatusCode) -> HttpResponse {
    let mut response = Response::new(Full::new(Bytes::new()));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// For any path, a redirect leads to a path that is not redirected again.
        #[test]
        fn a_redirect_is_followed_once(path in "/[a./%2eé\"<&]{0,12}") {
            let resolve = |path: &str| {
                let request = Request::get(path).body(()).ok()?;
                Some(super::path(&request))
            };
            if let Some(Err(response)) = resolve(&path) && response.status() == StatusCode::MOVED_PERMANENTLY {
                let target = response.headers()[LOCATION].to_str().expect("location is text");
                prop_assert!(resolve(target).is_some_and(|found| found.is_ok()), "{} to {}", path, target);
            }
        }
    }
}
