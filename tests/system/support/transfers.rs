//! Makes one attempt at a leadership transfer, for tests that retry until it succeeds.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::MoveLeaderRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Raft abandons a transfer after an election timeout. As in etcd, the call then blocks until the caller's deadline.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn try_transfer(leader: Channel, target_id: u64) -> Result<(), Status> {
    let mut request = Request::new(MoveLeaderRequest { target_id });
    request.set_timeout(ATTEMPT_TIMEOUT);
    MaintenanceClient::new(leader).move_leader(request).await.map(drop)
}
