//! The cluster service: lists the members, and sends membership changes to the leader.

use std::time::{SystemTime, UNIX_EPOCH};

use tonic::{Request, Response, Status};

use super::context::log_administration;
use super::header::Headers;
use super::leader_client::LeaderClient;
use crate::base::ids::{MemberId, Revision};
use crate::client_error::ClientError;
use crate::cluster::leader::peer_urls;
use crate::config::new_member_id;
use crate::pipeline::consensus::Handle;
use crate::state::command::MemberChange;
use crate::state::members::Members;
use crate::telemetry::phases::CallPhase;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::cluster_server::Cluster;
use crate::wire::log::member_change::Kind as Change;

/// The cluster service. Cheap to clone.
#[derive(Clone)]
pub struct ClusterService {
    pub consensus: Handle,
    pub headers: Headers,
    pub members: Members,
    pub leader: LeaderClient,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.into_inner().linearizable {
            self.consensus.read_barrier().await.map_err(ClientError::from)?;
        }
        // As in etcd, the headers of this service carry no revision.
        let header = Some(self.headers.at(Revision(0)));
        Ok(Response::new(pb::MemberListResponse { header, members: self.members.list() }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        log_administration(&request, "MemberAdd");
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let mut peer_ur_ls = peer_urls(peer_ur_ls)?;
        peer_ur_ls.sort_unstable();
        // As in etcd, the member ID is derived in part from the current time, so that IDs are not reused.
        let id = new_member_id(&peer_ur_ls, unix_seconds());
        let member = pb::Member { id: id.0, peer_ur_ls, is_learner, ..pb::Member::default() };
        let members = self.change(Change::Add(member.clone())).await?;
        let header = Some(self.headers.at(Revision(0)));
        Ok(Response::new(pb::MemberAddResponse { header, member: Some(member), members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        log_administration(&request, "MemberRemove");
        let members = self.change(Change::Remove(request.into_inner().id)).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header: Some(self.headers.at(Revision(0))), members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        log_administration(&request, "MemberUpdate");
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        // etcd accepts invalid URLs in an update, and its members then panic. Decklog rejects such URLs but, like etcd,
        // reports an unknown member first.
        let peer_ur_ls = match peer_urls(peer_ur_ls) {
            Err(_) if self.members.get(MemberId(id)).is_none() => {
                return Err(ClientError::MemberNotFound.into());
            }
            checked => checked?,
        };
        let member = pb::Member { id, peer_ur_ls, ..pb::Member::default() };
        let members = self.change(Change::Update(member)).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header: Some(self.headers.at(Revision(0))), members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        log_administration(&request, "MemberPromote");
        let members = self.change(Change::Promote(request.into_inner().id)).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: Some(self.headers.at(Revision(0))), members }))
    }
}

impl ClusterService {
    async fn change(&self, kind: Change) -> Result<Vec<pb::Member>, Status> {
        let _phase = CallPhase::Consensus.enter();
        self.leader.change(MemberChange { kind: Some(kind), ..MemberChange::default() }).await
    }
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
