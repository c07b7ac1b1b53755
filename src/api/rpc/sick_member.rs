//! The calls that a sick member refuses, and the errors that make clients continue at another member.
//! `consensus/sickness` decides when a member is sick.

use tonic::Status;

use crate::pipeline::consensus::Handle;

/// etcd's Go client sends each call to its next endpoint. It repeats reads and streams after any `Unavailable`, but a
/// write only after a text that promises that the write has not begun (`isSafeRetryMutableRPC`).
const NOT_BEGUN: &str = "there is no connection available";

/// Whether a sick member refuses this call. It keeps answering the calls with which an operator examines, repairs or
/// removes it.
pub(crate) fn refuses(path: &str) -> bool {
    match path.rsplit_once('/').unwrap_or_default() {
        (_, "Alarm") => true,
        (service, _) => matches!(
            service,
            "/etcdserverpb.KV"
                | "/etcdserverpb.Watch"
                | "/etcdserverpb.Lease"
                | "/etcdserverpb.Auth"
                | "/v3lockpb.Lock"
                | "/v3electionpb.Election"
        ),
    }
}

/// The error for a call that has had no effect.
#[cold]
pub(crate) fn refusal(consensus: &Handle) -> Status {
    Status::unavailable(format!("decklog: request refused: {}", consensus.progress().cause_of_sickness()))
}

/// The same for etcd's Go client. Its most common reads get the cause, so that a user of etcdctl sees it.
#[cold]
pub(crate) fn refusal_for_go_client(consensus: &Handle, path: &str) -> Status {
    match path {
        "/etcdserverpb.KV/Range" | "/etcdserverpb.Watch/Watch" => refusal(consensus),
        _ => Status::unavailable(NOT_BEGUN),
    }
}

/// The error for a stream or a wait that was open when this member became sick.
#[cold]
pub(crate) fn interruption() -> Status {
    Status::unavailable("decklog: this member cannot keep up; continue at another member")
}
