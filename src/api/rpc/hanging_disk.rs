//! Tells clients that a disk of this member hangs. Most of them give up before the request timeout, so a request that
//! would wait for that disk is refused at once. The code lets a client try another member. Requests that began
//! earlier keep etcd's error for a timeout, by which clients know that the outcome is open.

use tonic::Status;

use crate::pipeline::consensus::{DiskFault, Handle};

pub(super) fn check_write(consensus: &Handle) -> Result<(), Status> {
    consensus.progress().hang_of_writes().map_or(Ok(()), |fault| Err(refusal(fault)))
}

pub(super) fn check_read(consensus: &Handle) -> Result<(), Status> {
    consensus.progress().hang_of_reads().map_or(Ok(()), |fault| Err(refusal(fault)))
}

#[cold]
fn refusal(fault: DiskFault) -> Status {
    Status::unavailable(format!("decklog: request refused: {fault}"))
}
