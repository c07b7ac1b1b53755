//! The messages and the client of etcd's peer route `/members/hashkv`, which both etcd and Decklog members serve, and
//! of Decklog's own route for the checksums of leases, users and roles. The server side of both routes is in
//! `api/front`.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::TableSums;
use crate::base::ids::{ClusterId, LogIndex, Revision};
use crate::net::{HttpConnection, Target, Tls};
use crate::state::mvcc::HashKv;
use crate::wire::etcdserverpb::Member;

pub(crate) const PATH: &str = "/members/hashkv";
/// Route for the checksums of leases, users and roles. The request has the field `index`, and the response is a
/// `TableSums`. Errors use the same texts as etcd's `/members/hashkv`.
pub(crate) const CHECKSUMS_PATH: &str = "/decklog/table-sums";
pub(crate) const CLUSTER_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// Response header with the ID of the responding member. The caller checks it, because a replaced member may still be
/// running at the same URL. etcd does not send it.
pub(crate) const MEMBER_HEADER: HeaderName = HeaderName::from_static("decklog-member");
/// Size limit of a request or response body. Real ones have about a hundred bytes.
pub(crate) const MAX_BODY_BYTES: usize = 16 << 10;
pub(crate) const FUTURE_REVISION: &str = "mvcc: required revision is a future revision";

/// How many times a hash request is retried if the member has not reached the requested revision yet. It is usually
/// only slightly behind.
const RETRIES: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of characters of an error response that appear in log output.
const MAX_LOGGED_CHARS: usize = 200;

/// A member's response to a hash request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerHash {
    pub hash: HashKv,
    /// The member's newest revision.
    pub current: Revision,
}

/// Why a member did not return a hash or checksums.
#[derive(Debug, thiserror::Error)]
pub(super) enum HashCallError {
    #[error("it has no peer URL")]
    NoUrl,
    #[error("it does not respond: {0}")]
    Call(#[from] io::Error),
    #[error("its version does not support this request")]
    Unsupported,
    #[error("it has not reached this revision")]
    Behind,
    #[error("it responded with {0}: {1:?}")]
    Refused(StatusCode, String),
    #[error("another server responds at its peer URL")]
    OtherServer,
    #[error("its response is invalid: {0}")]
    Invalid(#[from] serde_json::Error),
}

/// The JSON body of a `/members/hashkv` response. etcd omits fields that are zero.
#[derive(Deserialize, Serialize)]
struct HashKvResponse {
    header: Header,
    #[serde(default, skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    compact_revision: i64,
    /// The revision that was hashed. etcd sends this field since 3.6.
    hash_revision: Option<i64>,
}

#[derive(Deserialize, Serialize)]
struct Header {
    revision: i64,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl PeerHash {
    pub fn to_json(self) -> String {
        let Self { hash: HashKv { hash, compacted, revision }, current } = self;
        let header = Header { revision: current.0 };
        let response =
            HashKvResponse { header, hash, compact_revision: compacted.0, hash_revision: Some(revision.0) };
        serde_json::to_string(&response).expect("numbers can be written as JSON")
    }

    fn from_json(body: &[u8], requested: Revision) -> Result<Self, serde_json::Error> {
        let HashKvResponse { header, hash, compact_revision, hash_revision } = serde_json::from_slice(body)?;
        let current = Revision(header.revision);
        let revision =
            hash_revision.map_or(if requested == Revision(0) { current } else { requested }, Revision);
        Ok(Self { hash: HashKv { hash, compacted: Revision(compact_revision), revision }, current })
    }
}

/// Formats an ID as a header value in hexadecimal, as etcd does.
pub(crate) fn id_header(id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{id:x}")).expect("hexadecimal digits are a valid header value")
}

/// Requests a member's hash at `revision`, where 0 means its newest revision. `time_limit` applies to each attempt.
pub(super) async fn request_hash(
    cluster: ClusterId,
    member: &Member,
    revision: Revision,
    tls: &Tls,
    time_limit: Duration,
) -> Result<PeerHash, HashCallError> {
    let request = request(cluster, PATH, &json!({"revision": revision.0}));
    Ok(PeerHash::from_json(&exchange(cluster, member, &request, tls, time_limit).await?, revision)?)
}

/// Requests a member's checksums of leases, users and roles as of raft entry `index`.
pub(super) async fn request_checksums(
    cluster: ClusterId,
    member: &Member,
    index: LogIndex,
    tls: &Tls,
    time_limit: Duration,
) -> Result<TableSums, HashCallError> {
    let request = request(cluster, CHECKSUMS_PATH, &json!({"index": index.0}));
    Ok(serde_json::from_slice(&exchange(cluster, member, &request, tls, time_limit).await?)?)
}

/// Sends `request` to the member's peer URLs in order until one responds, and returns the response body. Retries while
/// the member has not reached the requested revision.
async fn exchange(
    cluster: ClusterId,
    member: &Member,
    request: &Request<Bytes>,
    tls: &Tls,
    time_limit: Duration,
) -> Result<Bytes, HashCallError> {
    let mut retries = 0..RETRIES;
    let mut outcome = Err(HashCallError::NoUrl);
    for url in &member.peer_ur_ls {
        loop {
            let response = call((url, tls), request.clone(), time_limit).await;
            outcome =
                response.map_err(Into::into).and_then(|response| check_response(&response, cluster, member));
            match outcome {
                Err(HashCallError::Behind) if retries.next().is_some() => sleep(RETRY_PAUSE).await,
                Err(HashCallError::Call(_)) => break,
                _ => return outcome,
            }
        }
    }
    outcome
}

/// Sends one request on a new connection.
async fn call(
    (url, tls): (&str, &Tls),
    request: Request<Bytes>,
    time_limit: Duration,
) -> io::Result<Response<Bytes>> {
    let target = Target::of(url).ok_or_else(|| io::Error::other("its URL is invalid"))?;
    timeout(time_limit, async {
        HttpConnection::open(&target, tls).await?.call(request, MAX_BODY_BYTES).await
    })
    .await?
}

fn request(cluster: ClusterId, path: &'static str, body: &serde_json::Value) -> Request<Bytes> {
    let mut request = Request::new(body.to_string().into());
    *request.uri_mut() = Uri::from_static(path);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    request.headers_mut().insert(CLUSTER_HEADER, id_header(cluster.0));
    request
}

fn check_response(
    response: &Response<Bytes>,
    cluster: ClusterId,
    member: &Member,
) -> Result<Bytes, HashCallError> {
    let (headers, text) = (response.headers(), String::from_utf8_lossy(response.body()));
    let is_from_member = headers.get(CLUSTER_HEADER) == Some(&id_header(cluster.0))
        && headers.get(MEMBER_HEADER).is_none_or(|id| *id == id_header(member.id));
    match response.status() {
        StatusCode::OK if is_from_member => Ok(response.body().clone()),
        StatusCode::OK | StatusCode::PRECONDITION_FAILED => Err(HashCallError::OtherServer),
        StatusCode::NOT_FOUND => Err(HashCallError::Unsupported),
        StatusCode::BAD_REQUEST if text.contains(FUTURE_REVISION) => Err(HashCallError::Behind),
        status => Err(HashCallError::Refused(status, text.trim().chars().take(MAX_LOGGED_CHARS).collect())),
    }
}

#[cfg(test)]
mod golden_tests;
