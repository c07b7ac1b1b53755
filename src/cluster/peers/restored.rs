//! Keeps members that were restored from different snapshots apart. They have the same cluster ID and the same log, so
//! raft would let them serve different data as one cluster.

use tonic::Status;

use super::Peers;
use crate::wire::peer as pb;

impl Peers {
    /// Sends `checksum` in every handshake from now on, and refuses peers that send another one.
    pub(crate) fn require_restored_checksum(&self, checksum: u64) {
        self.0.restored_checksum.get_or_init(|| checksum);
    }

    /// Refuses a peer that was restored with other data than this member. A peer without a checksum is accepted, because
    /// it has joined later or runs an earlier release.
    pub(super) fn check_restored_checksum(&self, hello: &pb::Hello) -> Result<(), Status> {
        match (self.0.restored_checksum.get(), hello.restored_checksum) {
            (Some(local), Some(other)) if *local != other => Err(Status::failed_precondition(
                "the two members were restored from different snapshots; restore all members from the same one",
            )),
            _ => Ok(()),
        }
    }
}
