//! The service that `decklog resize` calls. It only stores the desired cluster size, and a background job on the leader
//! acts on that size.

use tonic::{Request, Response, Status};

use super::ClusterService;
use super::context::log_administration;
use super::migration::refuse_while_mixed;
use crate::base::ids::Revision;
use crate::client_error::ClientError;
use crate::state::members::size::{self, SizeRefusal};
use crate::telemetry::phases::CallPhase;
use crate::wire::etcdserverpb::Member;
use crate::wire::size::size_server::Size;
use crate::wire::size::{GetSizeRequest, SetSizeRequest, SizeResponse};

#[tonic::async_trait]
impl Size for ClusterService {
    async fn get_size(&self, _request: Request<GetSizeRequest>) -> Result<Response<SizeResponse>, Status> {
        self.consensus.read_barrier().await.map_err(ClientError::from)?;
        let members = self.members.now();
        Ok(self.size_response(members.wanted_size(), members.list()))
    }

    async fn set_size(&self, request: Request<SetSizeRequest>) -> Result<Response<SizeResponse>, Status> {
        log_administration(&request, "SetSize");
        let wanted = Some(request.into_inner().size).filter(|size| *size > 0);
        self.consensus.read_barrier().await.map_err(ClientError::from)?;
        let members = self.members.now();
        if wanted.is_none() && members.wanted_size().is_none() {
            return Ok(self.size_response(None, members.list()));
        }
        refuse_while_mixed(&self.consensus, "setting the cluster size")?;
        if let Some(new) = wanted.filter(|_| wanted != members.wanted_size()) {
            size::check(&members.list(), new).map_err(|refusal| match refusal {
                SizeRefusal::Missing { .. } => Status::unavailable(format!("decklog: {refusal}")),
                _ => Status::failed_precondition(format!("decklog: {refusal}")),
            })?;
        }
        let _phase = CallPhase::Consensus.enter();
        let members = self.leader.change(size::resize_change(wanted)).await?;
        Ok(self.size_response(wanted, members))
    }
}

impl ClusterService {
    fn size_response(&self, size: Option<u32>, members: Vec<Member>) -> Response<SizeResponse> {
        let header = Some(self.headers.at(Revision(0)));
        Response::new(SizeResponse { header, size: size.unwrap_or(0), members })
    }
}
