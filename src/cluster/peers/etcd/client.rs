//! An HTTP client for the peer URL of an etcd member. Short calls reuse pooled connections.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::body::Body;

use super::super::MAX_MESSAGE_BYTES;
use super::DECKLOG_HEADER;
use crate::net::{HttpConnection, Target, Tls};

/// As in etcd, a connection counts as broken after this long without data.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(5);
const MAX_IDLE_CONNECTIONS: usize = 32;

/// The server version and cluster version that an etcd member reports.
pub(in crate::cluster::peers) struct ReportedVersions {
    pub server: String,
    pub cluster: Option<String>,
}

pub(super) struct PeerUrlClient {
    target: Target,
    tls: Tls,
    /// Headers that are added to every request.
    headers: HeaderMap,
    /// The connection pool. Behind a mutex, because calls come from all front-end threads.
    idle: Mutex<Vec<HttpConnection>>,
}

impl PeerUrlClient {
    pub fn new(target: &Target, tls: &Tls, headers: HeaderMap) -> Self {
        Self { target: target.clone(), tls: tls.clone(), headers, idle: Mutex::default() }
    }

    /// Sends a request on a new connection, without a timeout. The response body is streamed.
    pub async fn open(&self, method: Method, path: &str, body: Body) -> io::Result<Response<Incoming>> {
        HttpConnection::open(&self.target, &self.tls).await?.send(self.request(method, path, body)?).await
    }

    /// Sends a request on a pooled connection, and reads the whole response within `SILENCE_LIMIT`.
    pub async fn call(&self, method: Method, path: &str, body: Bytes) -> io::Result<Response<Bytes>> {
        let call = async {
            let mut connection = self.connection().await?;
            let response = connection.call(self.request(method, path, body)?, MAX_MESSAGE_BYTES).await?;
            let mut idle = self.idle.lock();
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push(connection);
            }
            Ok(response)
        };
        timeout(SILENCE_LIMIT, call).await?
    }

    /// Returns an idle connection from the pool, or opens a new one.
    async fn connection(&self) -> io::Result<HttpConnection> {
        let take_idle = || self.idle.lock().pop();
        while let Some(mut connection) = take_idle() {
            if connection.is_reusable().await {
                return Ok(connection);
            }
        }
        HttpConnection::open(&self.target, &self.tls).await
    }

    fn request<T>(&self, method: Method, path: &str, body: T) -> io::Result<Request<T>> {
        let mut request = Request::builder().method(method).uri(path).body(body).map_err(io::Error::other)?;
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }
}

/// Queries the versions of the etcd member at a peer URL. Returns `None` if the server is Decklog or anything else but
/// etcd.
///
/// # Errors
/// Connection errors and timeouts.
pub(in crate::cluster::peers) async fn version_at(
    target: &Target,
    tls: &Tls,
) -> io::Result<Option<ReportedVersions>> {
    let client = PeerUrlClient::new(target, tls, HeaderMap::new());
    let response = client.call(Method::GET, "/version", Bytes::new()).await?;
    let versions: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let version =
        versions["etcdserver"].as_str().filter(|_| !response.headers().contains_key(DECKLOG_HEADER));
    // A wrong peer URL may lead to a client port, which also serves `/version`, but not `/raft/probing`. Its version
    // must not be recorded as that of an etcd member, because it decides how some raft entries are applied.
    let is_etcd = version.is_some()
        && client.call(Method::GET, "/raft/probing", Bytes::new()).await?.status().is_success();
    let cluster = versions["etcdcluster"].as_str().map(str::to_owned);
    Ok(version.filter(|_| is_etcd).map(|server| ReportedVersions { server: server.to_owned(), cluster }))
}

/// Formats the status and the start of the body of an unexpected response, for an error message.
pub(super) fn describe(response: &Response<Bytes>) -> String {
    let text = String::from_utf8_lossy(&response.body()[..response.body().len().min(200)]);
    format!("etcd responded with {}: {}", response.status(), text.trim_end())
}
