//! The HTTP/1.1 client of the tools, and of the calls that etcd's members make to each other. An answer of any status is
//! a success, and redirects are not followed. Callers set the time limits.

use std::io;

use bytes::Bytes;
use http::header::HOST;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tonic::body::Body;

use super::dial::Target;
use super::root_cause;
use super::tls::{Tls, WireProtocol};

/// A connection for one request after the other. The URI of a request is only a path.
pub(crate) struct HttpConnection {
    sender: SendRequest<Body>,
    host: HeaderValue,
}

impl HttpConnection {
    /// Connects, and sends no request yet.
    pub(crate) async fn open(target: &Target, tls: &Tls) -> io::Result<Self> {
        let host = target.authority().parse().map_err(io::Error::other)?;
        let stream = target.connect(tls, WireProtocol::Http1).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // The requests get the errors of the connection, too. It ends when they and the sender are dropped.
        tokio::spawn(connection);
        Ok(Self { sender, host })
    }

    /// Whether another request can follow the last answer.
    pub(crate) async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Adds the header `Host` if it is missing, and returns when the answer begins.
    pub(crate) async fn send(&mut self, mut request: Request<Body>) -> io::Result<Response<Incoming>> {
        request.headers_mut().entry(HOST).or_insert_with(|| self.host.clone());
        self.sender.send_request(request).await.map_err(|error| io::Error::other(root_cause(&error)))
    }

    /// Returns the whole answer, whose body may have `max_bytes`.
    pub(crate) async fn call(
        &mut self,
        request: Request<Bytes>,
        max_bytes: usize,
    ) -> io::Result<Response<Bytes>> {
        collect_response(self.send(request.map(|body| Body::new(Full::new(body)))).await?, max_bytes).await
    }

    pub(crate) async fn get(&mut self, path: &str, max_bytes: usize) -> io::Result<Response<Bytes>> {
        self.call(Request::get(path).body(Bytes::new()).map_err(io::Error::other)?, max_bytes).await
    }
}

/// Reads the rest of an answer, whose body may have `max_bytes`.
pub(crate) async fn collect_response(
    response: Response<Incoming>,
    max_bytes: usize,
) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, max_bytes).collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
