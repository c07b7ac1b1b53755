//! Serves `/members/hashkv`, which other members use to compare their data with this member's. The responses match
//! etcd's. Also serves the checksums of leases, users and roles.

use std::time::Duration;

use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::{Map, Value};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::super::http::{HttpResponse, plain};
use super::{json_response, method_not_allowed};
use crate::api::rpc::MaintenanceService;
use crate::base::ids::LogIndex;
use crate::cluster::corruption::TableSums;
use crate::cluster::corruption::route::{
    CHECKSUMS_PATH, CLUSTER_HEADER, FUTURE_REVISION, MAX_BODY_BYTES, MEMBER_HEADER, PATH, PeerHash, id_header,
};
use crate::state::mvcc::{self, Reader};

const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Allows the process to compute only one hash for peers at a time, because a hash reads the whole key space.
static RUNNING: Semaphore = Semaphore::const_new(1);
/// Limits the number of hash requests that are running or waiting. Further requests are rejected.
static ADMITTED: Semaphore = Semaphore::const_new(16);

pub(crate) fn is_hash_request(request: &Request<Incoming>) -> bool {
    [PATH, CHECKSUMS_PATH].contains(&request.uri().path())
}

pub(crate) async fn hash_kv(request: Request<Incoming>, service: &MaintenanceService) -> HttpResponse {
    let (cluster, wants_checksums) = (service.headers.cluster, request.uri().path() == CHECKSUMS_PATH);
    if request.method() != Method::GET {
        return method_not_allowed();
    }
    if request.headers().get(CLUSTER_HEADER).is_some_and(|id| !id.is_empty() && *id != id_header(cluster.0)) {
        return plain(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n");
    }
    // A standby (a permanent learner) returns no hash, because its wrong data must not stop a voter or raise an alarm.
    // A corruption check skips a peer that responds with 404.
    if service.consensus.progress().is_standby() {
        return plain(
            StatusCode::NOT_FOUND,
            "decklog: a standby does not participate in the voters' corruption checks\n",
        );
    }
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    let Ok(Ok(body)) = timeout(BODY_TIMEOUT, body).await else { return refuse("error reading body") };
    match number_in(&body.to_bytes(), if wants_checksums { "index" } else { "revision" }) {
        Some(index) if wants_checksums => table_checksums(LogIndex(index.cast_unsigned()), service),
        Some(revision) => hash_of_keys(revision, service).await,
        None => refuse("error unmarshalling request"),
    }
}

fn table_checksums(index: LogIndex, service: &MaintenanceService) -> HttpResponse {
    if index > service.consensus.progress().applied().index {
        return refuse(FUTURE_REVISION);
    }
    match TableSums::after(index, &service.guard.leases, &service.guard.auth) {
        Some(checksums) => ok_response(&serde_json::json!(checksums).to_string(), service),
        None => refuse("decklog: the checksums for this entry are no longer available"),
    }
}

fn ok_response(body: &str, service: &MaintenanceService) -> HttpResponse {
    let mut ok_response = json_response(service.headers.cluster, body);
    ok_response.headers_mut().insert(MEMBER_HEADER, id_header(service.headers.member.0));
    ok_response
}

async fn hash_of_keys(revision: i64, service: &MaintenanceService) -> HttpResponse {
    let Ok(admitted) = ADMITTED.try_acquire() else {
        return plain(StatusCode::SERVICE_UNAVAILABLE, "decklog: too many hash requests\n");
    };
    let running = RUNNING.acquire().await.expect("the semaphore is never closed");
    let (reader, timer) = (service.reader.clone(), service.metrics.hash_revision_seconds.start_timer());
    let hashing = tokio::task::spawn_blocking(move || {
        // The blocking task holds the permits that limit concurrent hash requests, because it keeps running if the
        // caller disconnects.
        let _held = (admitted, running, timer);
        hash(&reader, revision)
    });
    match hashing.await {
        Ok(Ok(hash)) => ok_response(&hash.to_json(), service),
        Ok(Err(mvcc::Error::FutureRevision)) => refuse(FUTURE_REVISION),
        Ok(Err(error)) => refuse(&format!("mvcc: {error}")),
        Err(join_error) => {
            plain(StatusCode::INTERNAL_SERVER_ERROR, &format!("decklog: hashing ended early: {join_error}\n"))
        }
    }
}

fn hash(reader: &Reader, revision: i64) -> Result<PeerHash, mvcc::Error> {
    let hash = reader.hash_kv(revision)?;
    // For revision 0, etcd reports the hashed revision as the current one.
    let current = if revision == 0 { hash.revision } else { reader.revision() };
    Ok(PeerHash { hash, current })
}

/// Extracts an integer field from a JSON request as Go does: field names are case-insensitive, and a missing or null
/// value is zero.
fn number_in(body: &[u8], field: &str) -> Option<i64> {
    let fields = serde_json::from_slice::<Option<Map<String, Value>>>(body).ok()?.unwrap_or_default();
    match fields.iter().find(|(name, _)| name.eq_ignore_ascii_case(field)) {
        None | Some((_, Value::Null)) => Some(0),
        Some((_, number)) => number.as_i64(),
    }
}

fn refuse(text: &str) -> HttpResponse {
    plain(StatusCode::BAD_REQUEST, &format!("{text}\n"))
}
