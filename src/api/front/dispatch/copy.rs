//! Decides which calls are allowed on the temporary copy of the data that `decklog open` serves.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::api::front::handlers::Effect;
use crate::config::CopyAccess;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{AlarmRequest, TxnRequest};

const READ_ONLY: &str = "decklog: this is a read-only copy; to change it, start decklog open with --writable";
const NO_ADMINISTRATION: &str =
    "decklog: this is a temporary copy, which does not support administrative requests";
const NO_SNAPSHOT: &str = "decklog: a snapshot of this copy would omit authentication data and leases; use \
                           the original file, or decklog restore --to-snapshot";

/// Checks whether a call is allowed on the temporary copy of the data that `decklog open` serves. `request` is the
/// encoded message of a unary call, or empty for a stream.
#[cold]
pub(super) fn check(access: CopyAccess, effect: Effect, request: Bytes) -> Result<(), Status> {
    let lists_alarms = |alarm: AlarmRequest| alarm.action() == AlarmAction::Get;
    let refusal = match effect {
        Effect::Reads => return Ok(()),
        Effect::DependsOnTxn if TxnRequest::decode(&*request).is_ok_and(|txn| has_only_ranges(&txn)) => {
            return Ok(());
        }
        Effect::DependsOnAlarm if AlarmRequest::decode(&*request).is_ok_and(lists_alarms) => return Ok(()),
        Effect::Writes | Effect::DependsOnTxn => match access {
            CopyAccess::Writable => return Ok(()),
            CopyAccess::ReadOnly => READ_ONLY,
        },
        Effect::Exports => NO_SNAPSHOT,
        Effect::Administers | Effect::DependsOnAlarm => NO_ADMINISTRATION,
    };
    Err(Status::failed_precondition(refusal))
}

fn has_only_ranges(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(nested)) => has_only_ranges(nested),
        _ => false,
    })
}
