//! HTTP requests to a peer URL of etcd. Short calls share their connections.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::body::Body;

use super::super::MAX_MESSAGE_BYTES;
use super::DECKLOG_HEADER;
use crate::net::{Target, Tls, WireProtocol};

/// As in etcd, a connection that is silent for this long is lost.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(5);
const MAX_IDLE_CONNECTIONS: usize = 32;

pub(super) struct PeerUrlClient {
    target: Target,
    tls: Tls,
    /// For every request.
    headers: HeaderMap,
    /// A lock, because calls come from all front-end threads.
    idle: Mutex<Vec<SendRequest<Body>>>,
}

impl PeerUrlClient {
    pub fn new(target: &Target, tls: &Tls, headers: HeaderMap) -> Self {
        Self { target: target.clone(), tls: tls.clone(), headers, idle: Mutex::default() }
    }

    /// A request on a connection of its own, without a time limit.
    pub async fn open(&self, method: Method, path: &str, body: Body) -> io::Result<Response<Incoming>> {
        self.send(&mut self.connect().await?, method, path, body).await
    }

    /// A request with its whole answer.
    pub async fn call(&self, method: Method, path: &str, body: Bytes) -> io::Result<Response<Bytes>> {
        let call = async {
            let idle = std::iter::from_fn(|| self.idle.lock().pop()).find(|idle| !idle.is_closed());
            let mut connection = match idle {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            let (head, body) =
                self.send(&mut connection, method, path, Body::new(Full::new(body))).await?.into_parts();
            let body = Limited::new(body, MAX_MESSAGE_BYTES).collect().await.map_err(io::Error::other)?;
            let mut idle = self.idle.lock();
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push(connection);
            }
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        timeout(SILENCE_LIMIT, call).await?
    }

    async fn connect(&self) -> io::Result<SendRequest<Body>> {
        let stream = self.target.connect(&self.tls, WireProtocol::Http1).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // The requests get the errors of the connection, too.
        tokio::spawn(connection);
        Ok(sender)
    }

    async fn send(
        &self,
        connection: &mut SendRequest<Body>,
        method: Method,
        path: &str,
        body: Body,
    ) -> io::Result<Response<Incoming>> {
        let request = Request::builder().method(method).uri(path).header(HOST, self.target.authority());
        let mut request = request.body(body).map_err(io::Error::other)?;
        request.headers_mut().extend(self.headers.clone());
        connection.ready().await.map_err(io::Error::other)?;
        connection.send_request(request).await.map_err(io::Error::other)
    }
}

/// The version of the etcd at a peer URL. `None` for Decklog and other programs.
///
/// # Errors
/// Why there was no answer.
pub(in crate::cluster::peers) async fn version_at(target: &Target, tls: &Tls) -> io::Result<Option<String>> {
    let client = PeerUrlClient::new(target, tls, HeaderMap::new());
    let answer = client.call(Method::GET, "/version", Bytes::new()).await?;
    let versions: serde_json::Value = serde_json::from_slice(answer.body()).unwrap_or_default();
    let version = versions["etcdserver"].as_str().filter(|_| !answer.headers().contains_key(DECKLOG_HEADER));
    // Earlier releases of Decklog lack the header, but also this route.
    let is_etcd = version.is_some()
        && client.call(Method::GET, "/raft/probing", Bytes::new()).await?.status().is_success();
    Ok(version.filter(|_| is_etcd).map(str::to_owned))
}

/// The status and the text of an answer that was not expected.
pub(super) fn describe(answer: &Response<Bytes>) -> String {
    let text = String::from_utf8_lossy(&answer.body()[..answer.body().len().min(200)]);
    format!("etcd answered {}: {}", answer.status(), text.trim_end())
}
