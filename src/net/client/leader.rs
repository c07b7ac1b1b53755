//! Steers a client with several endpoints away from a member that is partitioned from its cluster. Such a member
//! accepts connections, but lets requests wait until they time out.

use std::time::Duration;

use prost::Message;
use tokio::time::sleep;
use tonic::{Request, Status};

use super::calls::{StreamedCall, UnaryCall};
use super::error::FailureKind;
use super::{ClientSession, Token, with_token};
use crate::wire::etcdserverpb::cluster_client::ClusterClient;
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::etcdserverpb::{self as pb, RequestOp};
use crate::wire::{console, moving, usage};

/// How often a waiting request checks that its member still has a leader. A member notices the loss of its leader
/// within two election timeouts, which is 2 s by default.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Adds etcd's `hasleader` header, so that a member without a leader rejects the request immediately, without executing
/// it.
pub(super) fn require<T>(mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert("hasleader", Token::from_static("true"));
    request
}

/// Checks whether a member serves this call from its local state. Such calls must work without a quorum, so they do not
/// require a leader.
pub(super) fn is_local(path: &str, message: &[u8]) -> bool {
    let is_serializable = |operation: &RequestOp| matches!(&operation.request, Some(Operation::RequestRange(range)) if range.serializable);
    match path {
        <pb::RangeRequest as UnaryCall>::PATH | <pb::RangeRequest as StreamedCall>::PATH => {
            pb::RangeRequest::decode(message).is_ok_and(|range| range.serializable)
        }
        pb::TxnRequest::PATH => pb::TxnRequest::decode(message)
            .is_ok_and(|txn| txn.success.iter().chain(&txn.failure).all(is_serializable)),
        pb::MemberListRequest::PATH => {
            pb::MemberListRequest::decode(message).is_ok_and(|list| !list.linearizable)
        }
        pb::StatusRequest::PATH
        | pb::HashKvRequest::PATH
        | pb::DefragmentRequest::PATH
        | pb::SnapshotRequest::PATH
        | pb::LeaseLeasesRequest::PATH
        | console::MemberStatusesRequest::PATH
        | console::PrefixQuotasRequest::PATH
        | console::SearchRequest::PATH
        | moving::MoveStatusRequest::PATH
        | usage::SpaceRequest::PATH
        | usage::LoadRequest::PATH => true,
        _ => false,
    }
}

/// Awaits `request`, but abandons it if the member reports that it has lost its leader. A member that is merely slow
/// keeps the request. The request must be safe to retry.
pub(super) async fn abort_on_leader_loss<T>(
    session: ClientSession,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let leader_lost = async {
        loop {
            sleep(CHECK_INTERVAL).await;
            let check = require(with_token(pb::MemberListRequest::default(), session.token.as_ref()));
            if let Err(status) = ClusterClient::new(session.channel.clone()).member_list(check).await {
                match FailureKind::of(&status) {
                    FailureKind::NoLeader => return status,
                    // Stop checking for a lost leader after any other error. Without a token, each further check would
                    // add another denied request to the member's audit log.
                    _ => std::future::pending().await,
                }
            }
        }
    };
    tokio::select! {
        biased;
        result = request => result,
        status = leader_lost => Err(status),
    }
}
