//! Serves the peer HTTP routes that etcd members call, with the status codes that etcd uses. A cluster that is not in
//! mixed etcd/Decklog mode rejects all these requests.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use prost::Message;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::super::PeerService;
use super::AUTHENTICATION_IS_ON;
use super::client::ReportedVersions;
use super::frames::EtcdStream;
use crate::base::ids::{LeaseId, MemberId};
use crate::base::version::{DECKLOG_VERSION, reported_version};
use crate::client_error::ClientError;
use crate::state::command::MemberChange;
use crate::state::command::etcd::EtcdMember;
use crate::wire::log::member_change::Kind as Change;
use crate::wire::{etcd_raft, etcdserverpb as pb};

/// Header that distinguishes Decklog from etcd. Decklog adds it to the responses of `/version` and of etcd's peer
/// routes.
pub(crate) const DECKLOG_HEADER: HeaderName = HeaderName::from_static("x-decklog-version");
pub(super) const CLUSTER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(super) const FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(super) const TO: HeaderName = HeaderName::from_static("x-raft-to");
pub(super) const VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(super) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");

pub(super) const LEASES: &str = "/leases";
pub(super) const LEASE_TTL: &str = "/leases/internal";
/// Path prefix for promoting a learner. The learner's ID follows, in decimal.
pub(super) const PROMOTE: &str = "/members/promote/";
pub(super) const SNAPSHOT: &str = "/raft/snapshot";
const DOWNGRADE: &str = "/downgrade/enabled";

/// How long a request from an etcd peer that is not a known member yet keeps the link to that peer open.
const UNKNOWN_PEER_LIFETIME: Duration = Duration::from_secs(60);
/// Minimum time between log lines about rejected etcd members. etcd retries a rejected request many times per second.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The protobuf wrapper around a request or response of `/leases/internal`.
#[derive(Debug, Message)]
#[prost(skip_debug)]
pub(super) struct Envelope<T: Message + Default> {
    #[prost(message, required, tag = "1")]
    pub content: T,
}

/// An HTTP error status and the text for the response body.
struct Refusal(StatusCode, String);

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        let is = |error: ClientError| status.message() == error.text();
        let code = if is(ClientError::MemberNotFound) {
            StatusCode::NOT_FOUND
        } else if is(ClientError::MemberNotLearner) || is(ClientError::LearnerNotReady) {
            StatusCode::PRECONDITION_FAILED
        } else if status.code() == Code::ResourceExhausted {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::BAD_REQUEST
        };
        Self(code, status.message().to_owned())
    }
}

/// Returns whether `path` is one of etcd's peer routes, which `PeerService::handle_etcd_request` serves.
pub(crate) fn is_etcd_route(path: &str) -> bool {
    ["/raft", LEASES, LEASE_TTL, DOWNGRADE].contains(&path)
        || path.starts_with("/raft/")
        || path.starts_with(PROMOTE)
}

impl PeerService {
    pub(crate) async fn handle_etcd_request(&self, request: Request<Incoming>) -> Response<Body> {
        let local_version = reported_version(self.members.now().mixed()).to_owned();
        let version = request
            .headers()
            .get(VERSION)
            .and_then(|value| value.to_str().ok())
            .map_or(local_version, str::to_owned);
        let session =
            parse_id_header(request.headers(), &FROM).and_then(|from| self.peers.session(MemberId(from)));
        let cluster = session.and_then(|session| session.versions.cluster.clone());
        let response = match self.peers.check_mixing(&ReportedVersions { server: version.clone(), cluster }) {
            Ok(()) => self.route(request).await,
            Err(why) => {
                self.log_refusal(request.headers(), &why);
                Err(Refusal(StatusCode::PRECONDITION_FAILED, format!("decklog: {why}")))
            }
        };
        let mut response =
            response.unwrap_or_else(|Refusal(status, text)| full_response(status, text + "\n"));
        response.headers_mut().insert(CLUSTER, id_value(self.peers.0.cluster.0));
        response.headers_mut().insert(DECKLOG_HEADER, HeaderValue::from_static(DECKLOG_VERSION));
        // Return the caller's own version, because etcd panics on a version that it cannot parse.
        response.headers_mut().extend(HeaderValue::from_str(&version).map(|value| (VERSION, value)));
        response
    }

    /// Logs a rejected request from an etcd member, at most once per minute. Once the migration from etcd is finalized,
    /// links do not check which server a peer runs, so only these requests reveal that a member still runs etcd.
    fn log_refusal(&self, headers: &HeaderMap, why: &str) {
        let from =
            parse_id_header(headers, &FROM).filter(|from| self.members.now().contains(MemberId(*from)));
        let mut last = self.peers.0.etcd.last_refusal.lock();
        if let Some(from) = from
            && last.is_none_or(|last| last.elapsed() >= REFUSAL_LOG_INTERVAL)
        {
            *last = Some(Instant::now());
            tracing::warn!(peer = %format!("{from:x}"), why, "refused a member");
        }
    }

    async fn route(&self, request: Request<Incoming>) -> Result<Response<Body>, Refusal> {
        let (head, body) = request.into_parts();
        let (path, no_content) = (head.uri.path(), || full_response(StatusCode::NO_CONTENT, ""));
        let stream = EtcdStream::BOTH.into_iter().find(|stream| path.starts_with(stream.path()));
        let budget = &self.peers.0.etcd.request_budget;
        match (head.method, path, stream) {
            (Method::GET, _, Some(stream)) => self.open_stream(stream, &head.headers),
            (Method::GET, "/raft/probing", _) => {
                let mut now = String::new();
                SystemTime.format_time(&mut Writer::new(&mut now)).unwrap_or_default();
                Ok(full_response(StatusCode::OK, format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")))
            }
            (Method::GET, DOWNGRADE, _) => {
                Ok(full_response(StatusCode::OK, self.members.now().downgrade().is_some().to_string()))
            }
            (Method::POST, "/raft", _) => {
                let from = self.check_sender(&head.headers, StatusCode::FORBIDDEN)?;
                let message: etcd_raft::EtcdMessage = budget.decode(body).await?;
                self.peers.deliver_from_etcd(&self.consensus, from, vec![message]);
                Ok(no_content())
            }
            (Method::POST, SNAPSHOT, _) => {
                let from = self.check_sender(&head.headers, StatusCode::FORBIDDEN)?;
                self.accept_snapshot(from, self.import_from_etcd(from, body)).await?;
                Ok(no_content())
            }
            // Only a leader serves the remaining routes. While authentication is enabled, this member must not lead
            // etcd members.
            (Method::POST, ..) if self.peers.only_follows_etcd() => {
                Err(Refusal(StatusCode::PRECONDITION_FAILED, format!("decklog: {AUTHENTICATION_IS_ON}")))
            }
            (Method::POST, LEASES, _) => {
                let pb::LeaseKeepAliveRequest { id } = budget.decode(body).await?;
                let ttl = self.leader.renew_for_etcd(LeaseId(id), &self.peers.0.etcd.confirmation).await?;
                lease_response(ttl != 0, &pb::LeaseKeepAliveResponse { header: None, id, ttl })
            }
            (Method::POST, LEASE_TTL, _) => {
                let Envelope { content: pb::LeaseTimeToLiveRequest { id, keys } } =
                    budget.decode(body).await?;
                let mut content = self.leader.time_to_live(LeaseId(id), keys).await?;
                content.header = Some(pb::ResponseHeader::default());
                lease_response(content.granted_ttl != 0, &Envelope { content })
            }
            (Method::POST, ..) if path.starts_with(PROMOTE) => self.promote(&path[PROMOTE.len()..]).await,
            _ => Err(Refusal(StatusCode::NOT_FOUND, "404 page not found".to_owned())),
        }
    }

    /// Validates the sender of a raft request, and ensures that there is a link for responding to it. Returns the
    /// sender's ID. A removed member is rejected with `removed_status`.
    fn check_sender(&self, headers: &HeaderMap, removed_status: StatusCode) -> Result<MemberId, Refusal> {
        if parse_id_header(headers, &CLUSTER) != Some(self.peers.0.cluster.0) {
            return Err(Refusal(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch".to_owned()));
        }
        let from = parse_id_header(headers, &FROM).map(MemberId).filter(|from| *from != self.peers.0.member);
        let from = from.ok_or_else(|| Refusal(StatusCode::BAD_REQUEST, "invalid from".to_owned()))?;
        if self.members.now().is_removed(from) || self.peers.0.removed_in_log.contains(&from) {
            // etcd exits as soon as one peer reports its removal, so only voters report it. A learner may be left over
            // from before a restore, which gives the members their original IDs again.
            let is_learner = self.members.get(self.peers.0.member).is_some_and(|local| local.is_learner);
            return Err(match is_learner {
                true => unknown_sender(),
                false => Refusal(removed_status, "removed member".to_owned()),
            });
        }
        if !self.is_known_peer(from) {
            let urls = headers.get(PEER_URLS).and_then(|urls| urls.to_str().ok()).unwrap_or_default();
            let urls: Vec<_> = urls.split(',').map(str::to_owned).collect();
            if let Some(link) = self.peers.link_back(&self.consensus, from, &urls) {
                self.peers.0.runtime.spawn(async move {
                    tokio::time::sleep(UNKNOWN_PEER_LIFETIME).await;
                    drop(link);
                });
            }
        }
        if !self.peers.runs_etcd(from) {
            self.peers.reconnect_now(from);
        }
        Ok(from)
    }

    fn open_stream(&self, stream: EtcdStream, headers: &HeaderMap) -> Result<Response<Body>, Refusal> {
        let from = self.check_sender(headers, StatusCode::GONE)?;
        if parse_id_header(headers, &TO) != Some(self.peers.0.member.0) {
            return Err(Refusal(StatusCode::PRECONDITION_FAILED, "to field mismatch".to_owned()));
        }
        let frames = ReceiverStream::new(self.peers.session(from).ok_or_else(unknown_sender)?.attach(stream));
        Ok(Response::new(Body::new(StreamBody::new(frames.map(|bytes| Ok::<_, !>(Frame::data(bytes)))))))
    }

    async fn promote(&self, id: &str) -> Result<Response<Body>, Refusal> {
        // An invalid ID becomes 0, which no member has, so the promotion fails with "member not found".
        let id = id.parse().unwrap_or(0);
        tracing::info!(rpc = "MemberPromote", member = %format!("{id:x}"), "administrative request");
        let change = MemberChange { kind: Some(Change::Promote(id)), ..MemberChange::default() };
        let members: Vec<_> =
            self.leader.change_members(change).await?.into_iter().map(EtcdMember::from).collect();
        Ok(full_response(
            StatusCode::OK,
            serde_json::to_vec(&members).expect("a member has only texts and numbers"),
        ))
    }
}

/// Returns etcd's error for an unknown sender. An etcd member that receives it retries shortly afterwards.
fn unknown_sender() -> Refusal {
    Refusal(StatusCode::NOT_FOUND, "error sender not found".to_owned())
}

fn lease_response(exists: bool, response: &impl Message) -> Result<Response<Body>, Refusal> {
    if !exists {
        return Err(Refusal(StatusCode::NOT_FOUND, "lease not found".to_owned()));
    }
    Ok(full_response(StatusCode::OK, response.encode_to_vec()))
}

fn full_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    *response.status_mut() = status;
    response
}

pub(super) fn id_value(id: u64) -> HeaderValue {
    HeaderValue::from_str(&format!("{id:x}")).expect("digits are a valid header value")
}

pub(super) fn parse_id_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok()
}
