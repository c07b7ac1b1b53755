//! The migration service that `decklog move` calls, and the checks that reject unsafe requests in a mixed cluster, in
//! which members may run either etcd or Decklog.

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
        let standby = self.members.list().into_iter().find(pb::Member::is_standby);
        if let Some(pb::Member { id, name, .. }) = standby.filter(|_| !mixed.is_empty()) {
            return Err(Status::failed_precondition(format!(
                "decklog: the standby {name} cannot run beside etcd: stop it, and run etcdctl member remove {id:x}"
            )));
        }
        self.leader.peers.check_all_run_decklog(&self.consensus)?;
        self.leader
            .change(MemberChange { kind: Some(Change::Mixed(mixed)), ..MemberChange::default() })
            .await?;
        Ok(Response::new(SetMixedResponse {}))
    }
}

/// Rejects an operation while the cluster is mixed, which means that its members may run either etcd or Decklog. `what`
/// describes the operation in the error message.
///
/// # Errors
/// If the cluster is mixed.
pub(super) fn refuse_while_mixed(consensus: &Handle, what: &str) -> Result<(), Status> {
    if consensus.progress().mixed().is_none() {
        return Ok(());
    }
    let text = format!("decklog: {what} is not allowed in a mixed cluster: run decklog move finish first");
    Err(Status::failed_precondition(text))
}

/// Returns whether a range with `keys_only` must include the lease of each key. etcd before 3.7 includes it, and in a
/// cluster of both etcd and Decklog members, all should respond alike.
pub(super) fn keys_only_includes_leases(consensus: &Handle) -> bool {
    keys_only_has_leases(consensus.progress().mixed().as_deref())
}

/// Rejects permission grants that etcd would apply differently from Decklog. etcd accepts an unknown permission type,
/// and it can only update the first of a role's permissions that have the same start key.
///
/// # Errors
/// If the cluster may have etcd members and the grant is one of those two kinds.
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

/// Rejects write transactions that crash etcd members or make their data diverge: those that read at a given revision,
/// and those that put a key after deleting it with a range that has no upper bound.
///
/// # Errors
/// If the cluster may have etcd members and either branch has such an operation.
pub(super) fn check_txn(consensus: &Handle, txn: &pb::TxnRequest) -> Result<(), Status> {
    for branch in [&txn.success, &txn.failure] {
        if let Some(shape) = harmful_shape(branch, &mut None) {
            return refuse_while_mixed(consensus, shape);
        }
    }
    Ok(())
}

/// Describes the first operation in a transaction branch that is unsafe for etcd members, or returns `None`.
/// `deleted_from` tracks the lowest start key among the earlier deletions that have no upper bound.
fn harmful_shape<'a>(
    branch: &'a [pb::RequestOp],
    deleted_from: &mut Option<&'a Bytes>,
) -> Option<&'static str> {
    branch.iter().find_map(|operation| match operation.request.as_ref()? {
        // In etcd, only the member that serves the client checks the revision of a read. If that member rejects the
        // transaction, the other members still apply its writes.
        Operation::RequestRange(range) => {
            (range.revision != 0).then_some("a transaction that writes and reads an old revision")
        }
        // A put after an unbounded deletion of its key is unsafe: etcd crashes if the put keeps the old value or lease,
        // and a compaction at this revision loses the put.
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
