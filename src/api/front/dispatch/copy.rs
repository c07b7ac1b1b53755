//! The calls that the temporary copy of `decklog open` answers. A call that is not listed here is refused, so a new one
//! cannot change a copy by accident.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::config::CopyAccess;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{AlarmRequest, TxnRequest};

const READ_ONLY: &str = "decklog: this is a read-only copy; to change it, start decklog open with --writable";
const NO_ADMINISTRATION: &str = "decklog: this is a temporary copy, which cannot be administered";
const NO_SNAPSHOT: &str = "decklog: a snapshot of this copy would lack authentication and leases; use the original \
                           file, or decklog restore --to-snapshot";

/// `request` is the message of a unary call, and empty for a stream.
#[cold]
pub(super) fn check(access: CopyAccess, path: &str, request: Bytes) -> Result<(), Status> {
    let (service, method) = path.rsplit('.').next().and_then(|name| name.split_once('/')).unwrap_or_default();
    let refusal = match (service, method) {
        _ if only_reads(service, method, request) => return Ok(()),
        ("KV" | "Lease" | "Lock" | "Election", _) => match access {
            CopyAccess::Writable => return Ok(()),
            CopyAccess::ReadOnly => READ_ONLY,
        },
        ("Maintenance", "Snapshot") => NO_SNAPSHOT,
        _ => NO_ADMINISTRATION,
    };
    Err(Status::failed_precondition(refusal))
}

fn only_reads(service: &str, method: &str, request: Bytes) -> bool {
    match (service, method) {
        ("KV", "Txn") => TxnRequest::decode(request).is_ok_and(|txn| has_only_ranges(&txn)),
        ("Maintenance", "Alarm") => {
            AlarmRequest::decode(request).is_ok_and(|alarm| alarm.action() == AlarmAction::Get)
        }
        ("KV", "Range" | "RangeStream")
        | ("Watch", "Watch")
        | ("Lease", "LeaseTimeToLive" | "LeaseLeases")
        | ("Cluster", "MemberList")
        | ("Maintenance", "Status" | "Hash" | "HashKV")
        // A client with a password learns from `Authenticate` that it needs none.
        | ("Auth", "Authenticate" | "AuthStatus" | "UserGet" | "UserList" | "RoleGet" | "RoleList")
        | ("Election", "Leader" | "Observe")
        | ("Move", "MoveStatus")
        | ("Size", "GetSize")
        | ("Usage", "Space" | "Load")
        | ("Names", "Search")
        | ("Quotas", "PrefixQuotas")
        | ("Overview", "MemberStatuses")
        | ("Health", "Check" | "List" | "Watch") => true,
        _ => false,
    }
}

fn has_only_ranges(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(nested)) => has_only_ranges(nested),
        _ => false,
    })
}
