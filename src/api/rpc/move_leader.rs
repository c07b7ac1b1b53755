//! MoveLeader: transfers the leadership to a member that the client names.

use std::time::Duration;

use tonic::Status;

use crate::base::ids::MemberId;
use crate::client_error::ClientError;
use crate::pipeline::consensus::Handle;
use crate::state::members::Members;

/// Pause between two checks for the new leader.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns when `target` leads. As in etcd, the wait has no timeout of its own.
///
/// # Errors
/// When this member is not the leader, or `target` is not a voter that is fit to lead.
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
