//! The service behind `decklog move`, and the requests that a mixed cluster refuses.

use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::ClusterService;
use super::context::log_administration;
use crate::base::version::{DECKLOG_VERSION, etcd_cluster_version, keys_only_has_leases};
use crate::client_error::ClientError;
use crate::pipeline::consensus::Handle;
use crate::state::auth::Auth;
use crate::state::command::MemberChange;
use crate::wire::authpb::permission::Type;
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
                "decklog: {mixed:?} is not an etcd cluster version from 3.4 to 3.7"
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
    let text = format!("decklog: {what} is not allowed in a mixed cluster: run decklog move finish first");
    Err(Status::failed_precondition(text))
}

/// See `keys_only_has_leases`.
pub(super) fn keys_only_includes_leases(consensus: &Handle) -> bool {
    keys_only_has_leases(consensus.progress().mixed().as_deref())
}

/// Checks the grant of a permission. etcd accepts an unknown type, and it changes only the first of the permissions
/// that begin with the same key.
///
/// # Errors
/// While the cluster is mixed.
pub(super) async fn check_grant(
    consensus: &Handle,
    auth: &Auth,
    grant: &pb::AuthRoleGrantPermissionRequest,
) -> Result<(), Status> {
    let Some(granted) = grant.perm.as_ref().filter(|_| consensus.progress().mixed().is_some()) else {
        return Ok(());
    };
    if Type::try_from(granted.perm_type).is_err() {
        return refuse_while_mixed(consensus, "a permission of an unknown type");
    }
    consensus.read_barrier().await.map_err(ClientError::from)?;
    let users = auth.now();
    let permissions = users.role(&grant.name).into_iter().flat_map(|role| &role.key_permission);
    let mut range_matches = permissions
        .filter(|permission| permission.key == granted.key)
        .map(|permission| permission.range_end == granted.range_end);
    match range_matches.position(|is_same| is_same) {
        Some(1..) => refuse_while_mixed(consensus, "changing this permission without first revoking it"),
        Some(0) | None => Ok(()),
    }
}

/// Checks a transaction that writes. Two shapes harm the members of etcd.
///
/// # Errors
/// While the cluster is mixed.
pub(super) fn check_txn(consensus: &Handle, txn: &pb::TxnRequest) -> Result<(), Status> {
    for branch in [&txn.success, &txn.failure] {
        if let Some(shape) = harmful_shape(branch, &mut None) {
            return refuse_while_mixed(consensus, shape);
        }
    }
    Ok(())
}

/// Earlier operations may have deleted all keys from `deleted_from` on.
fn harmful_shape<'a>(
    branch: &'a [pb::RequestOp],
    deleted_from: &mut Option<&'a Bytes>,
) -> Option<&'static str> {
    branch.iter().find_map(|operation| match operation.request.as_ref()? {
        // Only the member with the client checks the revision. The others write even if it refuses.
        Operation::RequestRange(range) => {
            (range.revision != 0).then_some("a transaction that writes and reads an old revision")
        }
        // etcd crashes if the put keeps the value or the lease, and a compaction at this revision loses the put.
        Operation::RequestPut(put) => deleted_from
            .is_some_and(|from| *from <= put.key)
            .then_some("a transaction that deletes a key and puts it again"),
        Operation::RequestDeleteRange(delete) => {
            if *delete.range_end == [0] {
                *deleted_from = Some(deleted_from.map_or(&delete.key, |from| from.min(&delete.key)));
            }
            None
        }
        Operation::RequestTxn(nested) => harmful_shape(&nested.success, deleted_from)
            .or_else(|| harmful_shape(&nested.failure, deleted_from)),
    })
}
