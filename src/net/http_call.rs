//! One HTTP/1.1 request to another server, on a connection of its own. etcd's members call each other in this way.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::dial::Target;
use super::tls::{Tls, WireProtocol};

/// The limits of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpLimits {
    /// The longest body of an answer.
    pub answer_bytes: usize,
    /// For the whole call, from the lookup of the name to the last byte.
    pub time: Duration,
}

/// Why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpCallError {
    #[error("invalid URL")]
    Url,
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error("no HTTP answer: {0}")]
    Http(#[from] hyper::Error),
    #[error("cannot read the answer: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("no answer within {0:.1?}")]
    Timeout(Duration),
}

/// Sends `request` to the server at `url`, with TLS if the URL asks for it. The request's URI is only a path. An answer
/// of any status is a success, and redirects are not followed.
pub(crate) async fn call_http(
    url: &str,
    tls: &Tls,
    request: Request<Bytes>,
    limits: HttpLimits,
) -> Result<Response<Bytes>, HttpCallError> {
    let call = tokio::time::timeout(limits.time, exchange(url, tls, request, limits.answer_bytes));
    call.await.unwrap_or(Err(HttpCallError::Timeout(limits.time)))
}

async fn exchange(
    url: &str,
    tls: &Tls,
    mut request: Request<Bytes>,
    answer_bytes: usize,
) -> Result<Response<Bytes>, HttpCallError> {
    let target = Target::of(url).ok_or(HttpCallError::Url)?;
    let host = HeaderValue::try_from(target.authority()).map_err(|_invalid| HttpCallError::Url)?;
    request.headers_mut().insert(HOST, host);
    let stream = target.connect(tls, WireProtocol::Http1).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The connection ends when this block drops the sender. Its errors also reach the request or the body.
    let answer = async move {
        let (head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
        let body = Limited::new(body, answer_bytes).collect().await.map_err(HttpCallError::Body)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    };
    tokio::join!(answer, connection).0
}
