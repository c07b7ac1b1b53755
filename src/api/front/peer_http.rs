//! The HTTP endpoints of the peer URLs, as in etcd: `/members`, `/members/hashkv` and `/version`.

mod hashes;

use http::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode};
use serde_json::{Map, Value, json};

use super::http::{HttpResponse, path, plain, text, version};
use crate::base::ids::ClusterId;
use crate::base::version::DECKLOG_VERSION;
use crate::cluster::corruption::route::{CLUSTER_HEADER, id_header};
use crate::cluster::peers::DECKLOG_HEADER;
use crate::state::members::Members;
use crate::wire::etcdserverpb::Member;
pub(super) use hashes::{asks_for_hash, hash_kv};

/// The data that the endpoints report. Cheap to clone.
#[derive(Clone)]
pub struct PeerEndpoints {
    pub cluster: ClusterId,
    pub members: Members,
}

impl PeerEndpoints {
    /// Returns `None` for any other path.
    pub fn answer<B>(&self, request: &Request<B>) -> Option<HttpResponse> {
        let path = match path(request) {
            Ok(path) => path,
            Err(answer) => return Some(*answer),
        };
        if !matches!(path.as_str(), "/members" | "/version") {
            return None;
        }
        if request.method() != Method::GET {
            return Some(only_get());
        }
        Some(if path == "/version" { self.version() } else { self.list() })
    }

    fn version(&self) -> HttpResponse {
        let mut answer = version(self.members.now().mixed());
        answer.headers_mut().insert(DECKLOG_HEADER, HeaderValue::from_static(DECKLOG_VERSION));
        answer
    }

    fn list(&self) -> HttpResponse {
        let members: Vec<Value> = self.members.list().into_iter().map(to_json).collect();
        json_answer(self.cluster, &format!("{}\n", Value::Array(members)))
    }
}

fn only_get() -> HttpResponse {
    let mut answer = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    answer.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    answer
}

fn json_answer(cluster: ClusterId, body: &str) -> HttpResponse {
    let mut answer = text(StatusCode::OK, body);
    answer.headers_mut().insert(CLUSTER_HEADER, id_header(cluster.0));
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}

/// Leaves out empty fields, except the client URLs of a standby: Patroni requires that field.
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
