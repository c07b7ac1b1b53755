//! Serves the files of the web console.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;

/// `None` for a path that is not the console's.
pub(crate) fn answer<B>(_request: &Request<B>) -> Option<Response<Full<Bytes>>> {
    None
}
