//! The HTTP endpoints of the peer URLs, as in etcd: `/members`, `/members/hashkv` and `/version`.

mod hashes;

use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode};
use serde_json::{Map, Value, json};

use super::http::{HttpResponse, path, plain, text, version_response};
use crate::base::ids::ClusterId;
use crate::base::version::{DECKLOG_VERSION, oldest_mixing_etcd, reported_version};
use crate::cluster::corruption::route::{CLUSTER_HEADER, id_header};
use crate::cluster::peers::DECKLOG_HEADER;
use crate::state::members::Members;
use crate::wire::etcdserverpb::Member;
pub(super) use hashes::{hash_kv, is_hash_request};

/// Serves `/members` and `/version` on the peer URLs. Cheap to clone.
#[derive(Clone)]
pub struct PeerEndpoints {
    pub cluster: ClusterId,
    pub members: Members,
}

impl PeerEndpoints {
    /// Returns the response to a request for `/members` or `/version`, or `None` for any other valid path.
    pub fn respond<B>(&self, request: &Request<B>) -> Option<HttpResponse> {
        let path = match path(request) {
            Ok(path) => path,
            Err(response) => return Some(*response),
        };
        if !matches!(path.as_str(), "/members" | "/version") {
            return None;
        }
        if request.method() != Method::GET {
            return Some(method_not_allowed());
        }
        Some(if path == "/version" { self.version() } else { self.list() })
    }

    /// Serves `/version`. In a cluster of both etcd and Decklog members, reports the oldest etcd patch version that
    /// Decklog can run with, because an etcd leader warns every 4 s about each member whose patch version is higher
    /// than its own.
    fn version(&self) -> HttpResponse {
        let members = self.members.now();
        let oldest = members.mixed().and_then(oldest_mixing_etcd);
        let server = oldest.as_deref().unwrap_or(reported_version(members.mixed()));
        let mut response = version_response(server, members.mixed());
        response.headers_mut().insert(DECKLOG_HEADER, HeaderValue::from_static(DECKLOG_VERSION));
        response
    }

    fn list(&self) -> HttpResponse {
        let members: Vec<Value> = self.members.list().into_iter().map(to_json).collect();
        json_response(self.cluster, &format!("{}\n", Value::Array(members)))
    }
}

fn method_not_allowed() -> HttpResponse {
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

fn json_response(cluster: ClusterId, body: &str) -> HttpResponse {
    let mut response = text(StatusCode::OK, body);
    response.headers_mut().insert(CLUSTER_HEADER, id_header(cluster.0));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Converts a member to etcd's JSON form. Empty fields are omitted, except for the `clientURLs` of a standby (a
/// permanent learner), because Patroni requires that field.
fn to_json(member: Member) -> Value {
    let mut fields = Map::new();
    fields.insert("id".to_owned(), json!(member.id));
    fields.insert("peerURLs".to_owned(), json!(member.peer_ur_ls));
    if member.is_learner {
        fields.insert("isLearner".to_owned(), json!(true));
    }
    if !member.name.is_empty() {
        fields.insert("name".to_owned(), json!(member.name));
    }
    if !member.client_ur_ls.is_empty() || member.is_standby() {
        fields.insert("clientURLs".to_owned(), json!(member.client_ur_ls));
    }
    Value::Object(fields)
}
