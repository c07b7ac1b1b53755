//! etcd's v2 HTTP API, which reads the key space and writes through the v3 services. It owns no data, and has no
//! commands of its own in the raft log. The front end checks hosts and origins, and cancels the `wait=true` requests of
//! disconnected clients. docs/v2.md describes the API.

mod access;
mod error;
mod expiry;
mod listing;
mod members;
mod node;
mod passwords;
mod read;
mod request;
mod txn;
mod wait;
mod write;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::header::{ALLOW, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use percent_encoding::percent_decode_str;
use tokio::sync::Mutex;

use crate::api::rpc::{AuthService, Caller, ClusterService, KvService, LeaseService};
use crate::base::budget::Account;
use crate::client_error::ClientError;
use crate::pipeline::watch::HubHandle;
use error::{V2Error, V2Fault};
use node::{KEYS, NodeEvent, NodePath};
use request::{KeyRequest, NodeChange};

pub(crate) use passwords::AcceptedPasswords;
pub use request::is_valid as is_valid_v2_request;

/// Percent-encoding in a form can turn each byte into three.
const FORM_BYTES_PER_BYTE: usize = 3;

/// The handler for v2 requests. Each front-end thread has its own instance.
pub(crate) struct V2Api {
    pub kv: KvService,
    pub lease: LeaseService,
    pub cluster: ClusterService,
    pub auth: AuthService,
    pub hub: HubHandle,
    /// Serializes the retries of writers whose transaction lost a race. If they retried concurrently, all but one would
    /// lose again each time.
    pub retries: Mutex<()>,
    /// Shared by all threads of a member.
    pub passwords: Arc<AcceptedPasswords>,
}

/// The body of a v2 response.
pub(crate) enum V2Body {
    Whole(Bytes),
    /// The JSON lines of a `wait=true` request. The stream may never end.
    Events(BoxStream<'static, Bytes>),
}

impl V2Api {
    /// Handles a v2 request. `path` must already be percent-decoded, and must not contain `.` or `..` segments.
    pub async fn respond(
        self: Arc<Self>,
        path: &str,
        request: Request<Incoming>,
        caller: Arc<Caller>,
    ) -> Response<V2Body> {
        let below =
            |prefix| path.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/'));
        let (key, member) = (below(KEYS), below("/v2/members"));
        let methods = match path {
            _ if key.is_some() => "HEAD,GET,PUT,POST,DELETE",
            _ if member.is_some() => "GET,POST,DELETE,PUT",
            "/v2/machines" => "GET,HEAD",
            "/v2/stats/self" => "GET",
            _ => return text(StatusCode::NOT_FOUND, "404 page not found\n"),
        };
        let (head, body) = request.into_parts();
        if !methods.split(',').any(|method| head.method == method) {
            return wrong_method(methods);
        }
        let mut response = match (self.read_body(Account::of(&head.extensions), body).await, key) {
            (Err(error), _) => error.response(),
            (Ok(body), Some(key)) => {
                self.keys(key, &head, &body, &caller).await.unwrap_or_else(V2Error::response)
            }
            (Ok(body), None) => self.members(path, &head, &body, &caller).await,
        };
        let cluster = HeaderValue::from_str(&format!("{:x}", self.kv.headers.cluster.0));
        response.headers_mut().insert("x-etcd-cluster-id", cluster.expect("digits are a valid header value"));
        response
    }

    pub fn max_body_bytes(&self) -> usize {
        self.kv.max_request_bytes.saturating_mul(FORM_BYTES_PER_BYTE)
    }

    async fn read_body(&self, account: &Account, body: Incoming) -> Result<Bytes, V2Error> {
        let (mut body, mut bytes) =
            (Limited::new(account.track_request_body(body), self.max_body_bytes()), Vec::new());
        // Copy each chunk instead of collecting them, because even a chunk of one byte keeps a whole read buffer alive.
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| V2Fault::InvalidForm.of(error))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(bytes.into())
    }

    async fn keys(
        self: &Arc<Self>,
        key: &str,
        head: &Parts,
        body: &[u8],
        caller: &Caller,
    ) -> Result<Response<V2Body>, V2Error> {
        // Reject invalid UTF-8. In the decoded `key`, such bytes have become U+FFFD, so distinct keys would collide.
        if percent_decode_str(head.uri.path()).decode_utf8().is_err() {
            return Err(V2Fault::InvalidField.of("a key must be UTF-8"));
        }
        let (path, request) = (NodePath::parse(key)?, KeyRequest::parse(head, body)?);
        loop {
            let user = self.log_in(head, caller).await?;
            let response = match &request {
                KeyRequest::Wait(wait) => {
                    let (index, events) = self.clone().wait(&user, path, *wait).await?;
                    return Ok(self.with_indexes(json(StatusCode::OK, V2Body::Events(events)), index));
                }
                KeyRequest::Get(get) => {
                    let read = self.get(&user, &path, *get).await;
                    read.map(|(line, index)| {
                        self.with_indexes(json(StatusCode::OK, V2Body::Whole(line)), index)
                    })
                }
                KeyRequest::Change(change) => {
                    let changed = self.change(&user, &path, change).await;
                    changed.map(|event| self.change_response(event, head, change))
                }
            };
            match response {
                // Users or roles have changed since the login, so the request had no effect. Log in again and retry.
                Err(error) if error.is(ClientError::AuthOldRevision) => {}
                response => return response,
            }
        }
    }

    fn change_response(&self, mut event: NodeEvent, head: &Parts, change: &NodeChange) -> Response<V2Body> {
        let status = if event.is_creation() { StatusCode::CREATED } else { StatusCode::OK };
        if head.method != Method::DELETE && change.omits_nodes {
            (event.node, event.prev_node) = (None, None);
        }
        self.with_indexes(json(status, V2Body::Whole(event.line())), event.index)
    }

    fn with_indexes(&self, mut response: Response<V2Body>, index: i64) -> Response<V2Body> {
        let (status, headers) = (self.kv.consensus.status(), response.headers_mut());
        headers.insert("x-etcd-index", index.into());
        headers.insert("x-raft-index", status.committed.index.0.into());
        headers.insert("x-raft-term", status.term.0.into());
        response
    }
}

fn typed(status: StatusCode, content_type: &'static str, body: V2Body) -> Response<V2Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn json(status: StatusCode, body: V2Body) -> Response<V2Body> {
    typed(status, "application/json", body)
}

fn text(status: StatusCode, body: &str) -> Response<V2Body> {
    typed(status, "text/plain; charset=utf-8", V2Body::Whole(body.to_owned().into()))
}

fn wrong_method(allowed: &'static str) -> Response<V2Body> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Encodes a value as one line of JSON.
fn line(value: &impl serde::Serialize) -> Bytes {
    let mut text = serde_json::to_vec(value).expect("answers have only text as keys");
    text.push(b'\n');
    text.into()
}

#[cfg(test)]
mod golden_tests;
