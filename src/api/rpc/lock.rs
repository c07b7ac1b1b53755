//! The lock service. Clients wait in a queue of keys (see `queue`), and the first one holds the lock.

use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::queue::WaitQueues;
use crate::wire::etcdserverpb::DeleteRangeRequest;
use crate::wire::etcdserverpb::kv_server::Kv;
use crate::wire::v3lockpb as pb;
use crate::wire::v3lockpb::lock_server::Lock;

/// The lock service. Cheap to clone.
#[derive(Clone)]
pub struct LockService(pub WaitQueues);

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
        let (queue, pb::LockRequest { name, lease }) = self.0.for_request(request);
        let ticket = queue.join(&name, lease, Bytes::new()).await?;
        let header = Some(queue.wait(&name, &ticket).await?);
        Ok(Response::new(pb::LockResponse { header, key: ticket.keep() }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let delete = request
            .map(|pb::UnlockRequest { key }| DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
        let header = self.0.kv.delete_range(delete).await?.into_inner().header;
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}
