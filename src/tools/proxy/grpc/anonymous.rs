//! Prevents clients without a token from being authenticated by the proxy's own certificate.
//!
//! A member treats a certificate without a Common Name as a user without roles. Such a user may still list the members,
//! and grant and revoke leases. A token takes precedence over the certificate, so the proxy adds an invalid token to
//! these calls. It then rewrites the member's error to the one for a client without credentials. A member with
//! authentication disabled ignores the token.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, request};
use tonic::Status;

use crate::client_error::ClientError;

const TOKEN: &str = "token";
/// The services whose calls get no invalid token, which the proxy otherwise adds so that its own certificate does not
/// authenticate the caller. Their calls need either no user or a user with a role, so the certificate grants nothing.
/// Some of them would also reject an invalid token in a different way.
const SAFE_SERVICES: [&str; 4] =
    ["/etcdserverpb.KV/", "/etcdserverpb.Watch/", "/etcdserverpb.Auth/", "/grpc.health."];

/// Adds an invalid token to a call that the proxy's certificate could otherwise authenticate. Returns whether the token
/// was added.
pub(super) fn hide_certificate(head: &mut request::Parts) -> bool {
    let token = head.headers.get(TOKEN).or_else(|| head.headers.get(AUTHORIZATION));
    let has_token = token.is_some_and(|token| token.to_str().is_ok_and(|token| !token.trim().is_empty()));
    let is_exposed = !has_token && !SAFE_SERVICES.iter().any(|service| head.uri.path().starts_with(service));
    if is_exposed {
        head.headers.insert(TOKEN, HeaderValue::from_static("none"));
    }
    is_exposed
}

/// Replaces the "invalid auth token" error in a response's headers or trailers with "user name is empty". Used for
/// calls without credentials, to which the proxy added an invalid token so that its own certificate would not
/// authenticate them.
pub(super) fn rewrite_token_error(headers: &mut HeaderMap) {
    let (invalid, empty) = (ClientError::InvalidAuthToken, ClientError::UserEmpty);
    let Some(status) =
        Status::from_header_map(headers).filter(|status| status.message().contains(invalid.text()))
    else {
        return;
    };
    // Replace the status code only if it is that of the invalid token error, because the lock and election services
    // report all errors as `Unknown`.
    let code = if status.code() == invalid.code() { empty.code() } else { status.code() };
    let reworded = Status::new(code, status.message().replace(invalid.text(), empty.text()));
    reworded.add_header(headers).expect("the text is escaped");
}
