//! Requests to members that run etcd, apart from raft messages.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, Method, Response, StatusCode};
use prost::Message;
use tonic::Status;

use super::super::handshake::broken;
use super::super::{KnownCluster, Peers};
use super::client::{PeerUrlClient, describe, version_at};
use super::routes::{CLUSTER, Envelope, LEASE_TTL, LEASES, PROMOTE, parse_id_header};
use crate::base::ids::{ClusterId, LeaseId, MemberId};
use crate::client_error::ClientError;
use crate::net::{Target, Tls};
use crate::state::command::etcd::EtcdMember;
use crate::wire::etcdserverpb as pb;

/// Maximum number of concurrent renewal calls per client. etcd renews only one lease per call.
const MAX_RENEWALS: usize = 16;
/// How long a starting member waits for the member list.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Forwards lease renewals to an etcd leader. Returns each TTL in seconds, or 0 for a lease that does not exist.
    pub(in crate::cluster::peers) async fn renew_at_etcd(
        &self,
        leader: MemberId,
        ids: &[LeaseId],
    ) -> Result<Vec<i64>, Status> {
        let renew = |LeaseId(id)| async move {
            let response = self.lease_request(leader, LEASES, pb::LeaseKeepAliveRequest { id }).await?;
            Ok::<_, Status>(response.map_or(0, |response: pb::LeaseKeepAliveResponse| response.ttl))
        };
        stream::iter(ids.to_vec()).map(renew).buffered(MAX_RENEWALS).try_collect().await
    }

    pub(in crate::cluster::peers) async fn time_to_live_at_etcd(
        &self,
        leader: MemberId,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let unknown = pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let response = self.lease_request(leader, LEASE_TTL, Envelope { content: request }).await?;
        Ok(response.map_or(unknown, |Envelope { content }| content))
    }

    /// Forwards a learner's promotion to an etcd leader, because only the leader knows whether the learner is in sync.
    /// Any member can propose the other membership changes itself.
    pub(in crate::cluster::peers) async fn promote_at_etcd(
        &self,
        leader: MemberId,
        id: u64,
    ) -> Result<Vec<pb::Member>, Status> {
        let response = self.post(leader, &format!("{PROMOTE}{id}"), Bytes::new()).await?;
        let text = describe(&response);
        Err(match response.status() {
            StatusCode::OK => return parse_members(&response).ok_or_else(|| Status::unavailable(text)),
            StatusCode::NOT_FOUND => ClientError::MemberNotFound.into(),
            StatusCode::PRECONDITION_FAILED if text.contains("in sync") => {
                ClientError::LearnerNotReady.into()
            }
            StatusCode::PRECONDITION_FAILED => ClientError::MemberNotLearner.into(),
            _ => Status::unavailable(text),
        })
    }

    /// Posts a lease request to an etcd leader, and decodes the response. Returns `None` if the lease does not exist.
    async fn lease_request<T: Message + Default>(
        &self,
        leader: MemberId,
        path: &str,
        request: impl Message,
    ) -> Result<Option<T>, Status> {
        let response = self.post(leader, path, request.encode_to_vec().into()).await?;
        match response.status() {
            StatusCode::OK => T::decode(response.into_body()).map(Some).map_err(|error| broken(error.into())),
            // A 404 means a missing lease only if it has etcd's text. Decklog may have replaced etcd at this URL, and
            // also returns 404 for other reasons.
            StatusCode::NOT_FOUND if response.body().starts_with(b"lease not found") => Ok(None),
            _ => Err(Status::unavailable(describe(&response))),
        }
    }

    async fn post(&self, to: MemberId, path: &str, body: Bytes) -> Result<Response<Bytes>, Status> {
        self.unrestricted_session(to)?.client.call(Method::POST, path, body).await.map_err(broken)
    }
}

/// Fetches the cluster ID and the member list from the etcd member at `url`. Returns `None` if the request fails or the
/// server is not etcd.
pub(crate) async fn fetch_members(url: &str, tls: &Tls) -> Option<KnownCluster> {
    let attempt = async {
        let target = Target::of(url)?;
        version_at(&target, tls).await.ok()??;
        let response = PeerUrlClient::new(&target, tls, HeaderMap::new())
            .call(Method::GET, "/members", Bytes::new())
            .await
            .ok()?;
        let id = ClusterId(parse_id_header(response.headers(), &CLUSTER)?);
        Some(KnownCluster { id, members: parse_members(&response)?, removed: Vec::new(), begun: Vec::new() })
    };
    tokio::time::timeout(MEMBERS_TIMEOUT, attempt).await.ok()?
}

fn parse_members(response: &Response<Bytes>) -> Option<Vec<pb::Member>> {
    let members: Vec<EtcdMember> = serde_json::from_slice(response.body()).ok()?;
    Some(members.into_iter().map(pb::Member::from).collect())
}
