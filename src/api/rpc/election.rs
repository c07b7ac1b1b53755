//! The election service. Candidates wait in a queue of keys (see `queue`). The first candidate is the leader, and the
//! value of its key is what it has proclaimed.

use std::pin::Pin;

use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::queue::{WaitQueues, pair};
use crate::base::ids::Revision;
use crate::pipeline::watch::WatchOptions;
use crate::telemetry::audit::{AuditLevel, AuditedCall, CallEnding};
use crate::telemetry::subject::CallSubject;
use crate::wire::v3electionpb as pb;
use crate::wire::v3electionpb::election_server::Election;
use crate::wire::{EncodedKeyValue, EventType};

/// The maximum number of responses that are queued for one Observe stream.
const MAX_QUEUED_LEADERS: usize = 16;

/// The election service. Cheap to clone.
#[derive(Clone)]
pub struct ElectionService(pub WaitQueues);

type LeaderResult = Result<pb::LeaderResponse, Status>;

fn require_leader_key(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let (queue, pb::CampaignRequest { name, lease, value }) = self.0.for_request(request);
        let ticket = queue.join(&name, lease, value).await?;
        queue.wait(&name, &ticket).await?;
        let (header, rev, lease) = (ticket.header, ticket.create_revision, ticket.lease);
        let leader = Some(pb::LeaderKey { name, key: ticket.keep(), rev, lease });
        Ok(Response::new(pb::CampaignResponse { header, leader }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let (queue, pb::ProclaimRequest { leader, value }) = self.0.for_request(request);
        let pb::LeaderKey { key, rev, lease, .. } = require_leader_key(leader)?;
        let set = queue.set((key, rev, lease), value).await?;
        if !set.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(pb::ProclaimResponse { header: set.header }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let (queue, pb::LeaderRequest { name }) = self.0.for_request(request);
        let found = queue.first(&name).await?;
        let kv = found.pairs.into_iter().next().ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(self.response(found.revision, kv)))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = LeaderResult> + Send>>;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (queue, pb::LeaderRequest { name }) = self.0.for_request(request);
        let audited = AuditedCall::of(&queue.extensions).cloned();
        audited.iter().for_each(|audited| audited.set_subject(CallSubject::of_queue(&name)));
        let service = Self(queue);
        let (sender, leaders) = mpsc::channel(MAX_QUEUED_LEADERS);
        tokio::spawn(async move {
            let result = tokio::select! {
                result = service.send_leaders(&name, &sender) => result,
                () = sender.closed() => Ok(()),
            };
            if let Err(status) = result {
                if let Some(audited) = audited {
                    audited.record(AuditLevel::Refusals, CallEnding::of_error(&status), CallSubject::default);
                }
                // Ignore a failed send, because the client may have disconnected in the meantime.
                drop(sender.send(Err(status)).await);
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(leaders))))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let (queue, pb::ResignRequest { leader }) = self.0.for_request(request);
        let pb::LeaderKey { key, rev, .. } = require_leader_key(leader)?;
        let header = queue.leave(key, rev).await?.header;
        Ok(Response::new(pb::ResignResponse { header }))
    }
}

impl ElectionService {
    fn response(&self, revision: Revision, kv: EncodedKeyValue) -> pb::LeaderResponse {
        pb::LeaderResponse { header: Some(self.0.kv.headers.at(revision)), kv: Some(kv) }
    }

    /// Sends a response for each new leader of the election, and for each value that a leader proclaims, until the
    /// client disconnects.
    async fn send_leaders(&self, name: &[u8], leaders: &mpsc::Sender<LeaderResult>) -> Result<(), Status> {
        loop {
            let found = self.0.first(name).await?;
            let next = found.revision.0 + 1;
            let Some(leader) = pair(&found)? else {
                // There is no leader, so wait for the next candidate to join the queue.
                let queue_prefix = [name, b"/"].concat().into();
                let options = WatchOptions { no_delete: true, ..WatchOptions::default() };
                self.0.watch(queue_prefix, next, options).await?.next().await?;
                continue;
            };
            let kv = found.pairs.into_iter().next().unwrap_or_default();
            if leaders.send(Ok(self.response(found.revision, kv))).await.is_err() {
                return Ok(());
            }
            let mut watcher = self.0.watch(leader.key, next, WatchOptions::default()).await?;
            'leads: loop {
                let events = watcher.next().await?;
                if events.is_empty() {
                    break;
                }
                for event in events {
                    let event = event.decode().map_err(|error| Status::internal(error.to_string()))?;
                    let Some(kv) = event.kv.filter(|_| event.r#type != EventType::Delete as i32) else {
                        break 'leads;
                    };
                    let changed = kv.decode().map_err(|error| Status::internal(error.to_string()))?;
                    let response = self.response(Revision(changed.mod_revision), kv);
                    if leaders.send(Ok(response)).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }
}
