//! Serves `/members/hashkv`, by which other members compare their data with this one's. The answers are etcd's.

use std::time::Duration;

use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::{Map, Value};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::super::http::{HttpResponse, plain};
use super::{json_answer, only_get};
use crate::api::rpc::MaintenanceService;
use crate::cluster::corruption::route::{
    CLUSTER_HEADER, FUTURE_REVISION, MAX_BODY_BYTES, MEMBER_HEADER, PATH, PeerHash, id_header,
};
use crate::state::mvcc::{self, Reader};

const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// A hash reads the whole key space, so the process computes one at a time for its callers.
static TURN: Semaphore = Semaphore::const_new(1);
/// The callers that may wait for their turn. Further ones are refused.
static PLACES: Semaphore = Semaphore::const_new(16);

pub(crate) fn asks_for_hash(request: &Request<Incoming>) -> bool {
    request.uri().path() == PATH
}

pub(crate) async fn hash_kv(request: Request<Incoming>, service: &MaintenanceService) -> HttpResponse {
    let (cluster, member) = (service.headers.cluster, service.headers.member);
    if request.method() != Method::GET {
        return only_get();
    }
    if request.headers().get(CLUSTER_HEADER).is_some_and(|id| !id.is_empty() && *id != id_header(cluster.0)) {
        return plain(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n");
    }
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    let Ok(Ok(body)) = timeout(BODY_TIMEOUT, body).await else { return refuse("error reading body") };
    let Some(revision) = revision_of(&body.to_bytes()) else { return refuse("error unmarshalling request") };
    let Ok(place) = PLACES.try_acquire() else {
        return plain(StatusCode::SERVICE_UNAVAILABLE, "decklog: too many requests for hashes\n");
    };
    let turn = TURN.acquire().await.expect("the semaphore is never closed");
    let (reader, timer) = (service.reader.clone(), service.metrics.hash_revision_seconds.start_timer());
    let hashing = tokio::task::spawn_blocking(move || {
        // The work continues if the caller hangs up, so it keeps the permits.
        let _held = (place, turn, timer);
        hash(&reader, revision)
    });
    match hashing.await {
        Ok(Ok(hash)) => {
            let mut answer = json_answer(cluster, &hash.to_json());
            answer.headers_mut().insert(MEMBER_HEADER, id_header(member.0));
            answer
        }
        Ok(Err(mvcc::Error::FutureRevision)) => refuse(FUTURE_REVISION),
        Ok(Err(error)) => refuse(&format!("mvcc: {error}")),
        Err(ended) => {
            plain(StatusCode::INTERNAL_SERVER_ERROR, &format!("decklog: hashing ended early: {ended}\n"))
        }
    }
}

fn hash(reader: &Reader, revision: i64) -> Result<PeerHash, mvcc::Error> {
    let hash = reader.hash_kv(revision)?;
    // For revision 0, etcd reports the hashed revision as the current one.
    let current = if revision == 0 { hash.revision } else { reader.revision() };
    Ok(PeerHash { hash, current })
}

/// Reads the request as Go does: the case of a name does not matter, and null is zero.
fn revision_of(body: &[u8]) -> Option<i64> {
    let fields = serde_json::from_slice::<Option<Map<String, Value>>>(body).ok()?.unwrap_or_default();
    match fields.iter().find(|(name, _)| name.eq_ignore_ascii_case("revision")) {
        None | Some((_, Value::Null)) => Some(0),
        Some((_, revision)) => revision.as_i64(),
    }
}

fn refuse(text: &str) -> HttpResponse {
    plain(StatusCode::BAD_REQUEST, &format!("{text}\n"))
}
