//! The service behind `decklog move`, and the requests that a mixed cluster refuses.

use tonic::{Request, Response, Status};

use super::ClusterService;
use super::context::log_administration;
use crate::base::version::{DECKLOG_VERSION, etcd_cluster_version};
use crate::pipeline::consensus::Handle;
use crate::state::command::MemberChange;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::log::member_change::Kind as Change;
use crate::wire::moving::move_server::Move;
use crate::wire::moving::{MoveStatusRequest, MoveStatusResponse, SetMixedRequest, SetMixedResponse};

#[tonic::async_trait]
impl Move for ClusterService {
    async fn move_status(
        &self,
        _request: Request<MoveStatusRequest>,
    ) -> Result<Response<MoveStatusResponse>, Status> {
        let mixed = self.members.now().mixed().unwrap_or_default().to_owned();
        Ok(Response::new(MoveStatusResponse { decklog_version: DECKLOG_VERSION.to_owned(), mixed }))
    }

    async fn set_mixed(
        &self,
        request: Request<SetMixedRequest>,
    ) -> Result<Response<SetMixedResponse>, Status> {
        log_administration(&request, "SetMixed");
        let SetMixedRequest { mixed } = request.into_inner();
        if !mixed.is_empty() && etcd_cluster_version(&mixed).as_ref() != Some(&mixed) {
            return Err(Status::invalid_argument(format!(
                "decklog: {mixed:?} is no cluster version of etcd 3.4 to 3.7"
            )));
        }
        if !mixed.is_empty() && self.members.now().downgrade().is_some() {
            return Err(Status::failed_precondition("decklog: a downgrade is enabled; cancel it first"));
        }
        self.leader.peers.check_all_run_decklog(&self.consensus)?;
        self.leader
            .change(MemberChange { kind: Some(Change::Mixed(mixed)), ..MemberChange::default() })
            .await?;
        Ok(Response::new(SetMixedResponse {}))
    }
}

/// # Errors
/// While the cluster is mixed.
pub(super) fn refuse_while_mixed(consensus: &Handle, what: &str) -> Result<(), Status> {
    if consensus.progress().mixed().is_none() {
        return Ok(());
    }
    let text =
        format!("decklog: {what} is refused while members may run etcd: run decklog move finish first");
    Err(Status::failed_precondition(text))
}

/// Checks a transaction that writes. Two shapes have different effects on different members of etcd.
///
/// # Errors
/// While the cluster is mixed.
pub(super) fn check_txn(
    consensus: &Handle,
    txn: &pb::TxnRequest,
    has_alarm: impl FnOnce() -> bool,
) -> Result<(), Status> {
    if any(txn, &|operation| matches!(operation, Operation::RequestRange(range) if range.revision > 0)) {
        refuse_while_mixed(consensus, "a transaction that writes and reads an old revision")?;
    }
    let is_put = |operation: &Operation| matches!(operation, Operation::RequestPut(_));
    if any(txn, &|operation| matches!(operation, Operation::RequestTxn(nested) if any(nested, &is_put)))
        && has_alarm()
    {
        refuse_while_mixed(consensus, "a nested put during an alarm")?;
    }
    Ok(())
}

fn any(txn: &pb::TxnRequest, is_it: &dyn Fn(&Operation) -> bool) -> bool {
    let mut operations =
        txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref());
    operations.any(|operation| {
        is_it(operation) || matches!(operation, Operation::RequestTxn(nested) if any(nested, is_it))
    })
}
