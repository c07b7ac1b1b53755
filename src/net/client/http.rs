//! The tools' HTTP requests. Each has a connection of its own.

use std::io;

use bytes::Bytes;
use http::header::HOST;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use crate::net::{Target, Tls, WireProtocol};

/// A connection on which nothing has been sent.
pub(crate) struct HttpConnection {
    sender: SendRequest<Full<Bytes>>,
    host: String,
}

pub(crate) async fn connect(target: &Target, tls: &Tls) -> io::Result<HttpConnection> {
    let stream = target.connect(tls, WireProtocol::Http1).await?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The request gets the errors of the connection, too.
    tokio::spawn(connection);
    Ok(HttpConnection { sender, host: target.authority() })
}

impl HttpConnection {
    /// Adds the header `Host`.
    pub(crate) async fn send(mut self, mut request: Request<Full<Bytes>>) -> io::Result<Response<Incoming>> {
        request.headers_mut().insert(HOST, self.host.parse().map_err(io::Error::other)?);
        let response = self.sender.send_request(request).await;
        response.map_err(|error| io::Error::other(super::error::innermost(&error)))
    }

    /// The response with its whole body.
    pub(crate) async fn get(self, path: &str, max_bytes: usize) -> io::Result<Response<Bytes>> {
        let request = Request::get(path).body(Full::default()).map_err(io::Error::other)?;
        let (head, body) = self.send(request).await?.into_parts();
        let body = Limited::new(body, max_bytes).collect().await.map_err(io::Error::other)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}
