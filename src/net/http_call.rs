//! The HTTP/1.1 client for the command-line tools, and for the requests of etcd's peer protocol. A response with any
//! status counts as a success, and redirects are not followed. Callers set their own timeouts.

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

/// An HTTP/1.1 connection that carries one request at a time. A request's URI is only a path, without a scheme or host.
pub(crate) struct HttpConnection {
    sender: SendRequest<Body>,
    host: HeaderValue,
}

impl HttpConnection {
    /// Connects to the server without sending a request.
    pub(crate) async fn open(target: &Target, tls: &Tls) -> io::Result<Self> {
        let host = target.authority().parse().map_err(io::Error::other)?;
        let stream = target.connect(tls, WireProtocol::Http1).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // The result of the task that drives the connection can be ignored, because requests also receive connection
        // errors. The task finishes when the requests and the sender are dropped.
        tokio::spawn(connection);
        Ok(Self { sender, host })
    }

    /// Checks whether the connection can carry another request after the last response.
    pub(crate) async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request, and returns as soon as the response headers arrive. Adds the `Host` header if it is missing.
    pub(crate) async fn send(&mut self, mut request: Request<Body>) -> io::Result<Response<Incoming>> {
        request.headers_mut().entry(HOST).or_insert_with(|| self.host.clone());
        self.sender.send_request(request).await.map_err(|error| io::Error::other(root_cause(&error)))
    }

    /// Sends a request, and reads the whole response. Fails if the body exceeds `max_bytes`.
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

/// Reads the whole body of a response. Fails if the body exceeds `max_bytes`.
pub(crate) async fn collect_response(
    response: Response<Incoming>,
    max_bytes: usize,
) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, max_bytes).collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
