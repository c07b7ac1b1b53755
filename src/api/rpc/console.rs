//! The services that only the web console needs.

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::{KvService, MaintenanceService};
use crate::api::ui::objects;
use crate::api::ui::search::{MAX_FOUND_BYTES, NameSearch};
use crate::base::budget::{Account, Lane};
use crate::base::ids::MemberId;
use crate::base::long_work;
use crate::base::version::DECKLOG_VERSION;
use crate::base::yielding::YieldCounter;
use crate::client_error::ClientError;
use crate::wire::console::names_server::Names;
use crate::wire::console::objects_server::Objects;
use crate::wire::console::overview_server::Overview;
use crate::wire::console::{
    DecodeRequest, DecodeResponse, MemberStatus, MemberStatusesRequest, MemberStatusesResponse,
    SearchRequest, SearchResponse,
};
use crate::wire::etcdserverpb::StatusRequest;
use crate::wire::etcdserverpb::maintenance_server::Maintenance;
use crate::wire::moving::MoveStatusResponse;

/// Limits how many MemberStatuses calls poll the peers at once. Further calls wait, so that clients cannot saturate the
/// peer connections, which also carry forwarded requests.
static STATUS_POLLS: Semaphore = Semaphore::const_new(8);

#[tonic::async_trait]
impl Names for KvService {
    async fn search(&self, request: Request<SearchRequest>) -> Result<Response<SearchResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let identity = self.guard.identify(&extensions).await.map_err(ClientError::from)?;
        let account = Account::of(&extensions);
        let _scan_guard = account.lock_scan().await;
        let _permit = account.take(Lane::Responses, MAX_FOUND_BYTES).await?;
        let (reader, auth) = (self.reader.clone(), self.guard.auth.clone());
        let scan = move || {
            let readable = auth.now().readable(&identity).map_err(ClientError::from)?;
            let mut search = NameSearch::new(&request)?;
            let wanted = (request.from, Some(request.to).filter(|to| !to.is_empty()));
            let (snapshot, steps) = (reader.snapshot(), YieldCounter::new(true));
            for (key, exists) in snapshot.key_names(&wanted, &readable) {
                if !search.has_capacity() || !search.has_time() {
                    return Ok(search.finish(Some(key)));
                }
                search.offer(key, exists);
                steps.step();
            }
            Ok(search.finish(None))
        };
        long_work::read(scan).await?.map(Response::new)
    }
}

#[tonic::async_trait]
impl Objects for KvService {
    async fn decode(&self, request: Request<DecodeRequest>) -> Result<Response<DecodeResponse>, Status> {
        if !self.serves_ui {
            return Err(Status::failed_precondition("decklog: decoding objects requires --enable-ui"));
        }
        let (_, extensions, request) = request.into_parts();
        let account = Account::of(&extensions);
        let _scan_guard = account.lock_scan().await;
        let permit = account.take(Lane::Responses, objects::max_memory_bytes(&request)).await?;
        // The job holds the permit, because it continues if the client cancels the call.
        let (response, _permit) = long_work::read(move || (objects::decode(&request), permit)).await?;
        Ok(Response::new(response))
    }
}

#[tonic::async_trait]
impl Overview for MaintenanceService {
    async fn member_statuses(
        &self,
        request: Request<MemberStatusesRequest>,
    ) -> Result<Response<MemberStatusesResponse>, Status> {
        let _scan_guard = Account::of(request.extensions()).lock_scan().await;
        let _poll_slot = STATUS_POLLS.acquire().await.expect("the semaphore is never closed");
        let statuses = self.members.list().into_iter().map(|member| async move {
            let status = match MemberId(member.id) {
                id if id == self.headers.member => Ok(self.local_status().await),
                id => self.peers.status_of(id).await,
            };
            (member.id, status.unwrap_or_else(|error| MemberStatus { error, ..MemberStatus::default() }))
        });
        Ok(Response::new(MemberStatusesResponse { members: join_all(statuses).await.into_iter().collect() }))
    }
}

impl MaintenanceService {
    pub(crate) async fn local_status(&self) -> MemberStatus {
        let mixed = self.members.now().mixed().unwrap_or_default().to_owned();
        MemberStatus {
            status: self.status(Request::new(StatusRequest {})).await.ok().map(Response::into_inner),
            r#move: Some(MoveStatusResponse { decklog_version: DECKLOG_VERSION.to_owned(), mixed }),
            lags: self.consensus.progress().lags().into_iter().map(|(id, entries)| (id.0, entries)).collect(),
            error: String::new(),
        }
    }
}
