//! Transfers of the leadership that a test repeats until they succeed.

use std::time::Duration;

use decklog::wire::etcdserverpb::MoveLeaderRequest;
use decklog::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Raft gives up a transfer after an election timeout. As in etcd, the call then waits until its caller gives up, too.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn try_transfer(leader: Channel, target_id: u64) -> Result<(), Status> {
    let mut request = Request::new(MoveLeaderRequest { target_id });
    request.set_timeout(ATTEMPT_TIMEOUT);
    MaintenanceClient::new(leader).move_leader(request).await.map(drop)
}
