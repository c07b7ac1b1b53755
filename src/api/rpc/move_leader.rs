//! The MoveLeader RPC, which transfers leadership to the member that the client specifies.

use std::time::Duration;

use tonic::Status;

use crate::base::ids::MemberId;
use crate::client_error::ClientError;
use crate::pipeline::consensus::Handle;
use crate::state::members::Members;

/// Pause between two checks for the new leader.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Transfers leadership to `target`, and waits until it is the leader. As in etcd, only the caller's deadline limits
/// the wait.
///
/// # Errors
/// If this member is not the leader, or `target` is not a voter or is degraded by a disk fault.
pub async fn move_leader(consensus: &Handle, members: &Members, target: MemberId) -> Result<(), Status> {
    if !consensus.status().is_leader {
        return Err(ClientError::NotLeader.into());
    }
    if members.get(target).is_none_or(|member| member.is_learner) {
        return Err(ClientError::BadLeaderTransferee.into());
    }
    while consensus.status().leader != target && consensus.progress().awaits_report_from(target) {
        tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
        if !consensus.status().is_leader {
            return Err(ClientError::NotLeader.into());
        }
    }
    if consensus.progress().is_degraded(target) {
        return Err(Status::failed_precondition(
            "decklog: the target member is degraded by a disk fault and cannot lead; check its /readyz",
        ));
    }
    consensus.transfer_leadership(Some(target));
    while consensus.status().leader != target {
        tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
    }
    Ok(())
}
