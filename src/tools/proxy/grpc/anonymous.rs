//! Keeps the proxy's certificate from identifying callers that have no token.
//!
//! A member takes a certificate without a name for a user without roles. Such a user may still list the members, and
//! grant and revoke leases. A token has priority over the certificate, so these calls get an invalid one. Its refusal
//! is then reported as that of a caller without credentials. A member with authentication off ignores the token.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, request};
use tonic::Status;

use crate::client_error::ClientError;

const TOKEN: &str = "token";
/// These services need either no user, or one with a role. Some of their calls refuse an invalid token in other ways.
const SAFE_SERVICES: [&str; 4] =
    ["/etcdserverpb.KV/", "/etcdserverpb.Watch/", "/etcdserverpb.Auth/", "/grpc.health."];

/// Returns whether the call has got the invalid token.
pub(super) fn hide_certificate(head: &mut request::Parts) -> bool {
    let token = head.headers.get(TOKEN).or_else(|| head.headers.get(AUTHORIZATION));
    let has_token = token.is_some_and(|token| token.to_str().is_ok_and(|token| !token.trim().is_empty()));
    let is_exposed = !has_token && !SAFE_SERVICES.iter().any(|service| head.uri.path().starts_with(service));
    if is_exposed {
        head.headers.insert(TOKEN, HeaderValue::from_static("none"));
    }
    is_exposed
}

/// For the headers or trailers of the response to such a call.
pub(super) fn rewrite_token_error(headers: &mut HeaderMap) {
    let (invalid, empty) = (ClientError::InvalidAuthToken, ClientError::UserEmpty);
    let Some(status) =
        Status::from_header_map(headers).filter(|status| status.message().contains(invalid.text()))
    else {
        return;
    };
    // Locks and elections report all errors with the code `Unknown`.
    let code = if status.code() == invalid.code() { empty.code() } else { status.code() };
    let reworded = Status::new(code, status.message().replace(invalid.text(), empty.text()));
    reworded.add_header(headers).expect("the text is escaped");
}
