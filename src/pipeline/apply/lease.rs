//! The commands for leases: grant, revoke with all keys, and checkpoint.

use super::{Applier, Failure, header};
use crate::base::ids::LeaseId;
use crate::state::command::Outcome;
use crate::state::mvcc::KeyRange;
use crate::wire::etcdserverpb as pb;

impl Applier {
    pub(super) fn lease_grant(
        &mut self,
        request: &pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Failure> {
        let ttl = self.tables.leases.grant(LeaseId(request.id), request.ttl)?;
        let header = Some(header(self.keyspace.revision()));
        Ok(pb::LeaseGrantResponse { header, id: request.id, ttl, error: String::new() })
    }

    /// Deletes the keys of the lease in order, as one revision.
    pub(super) fn lease_revoke(
        &mut self,
        request: &pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Failure> {
        let keys = self.tables.leases.revoke(LeaseId(request.id))?;
        let mut write = self.keyspace.write();
        for key in keys {
            write.delete_range(&KeyRange::One(key));
        }
        Ok(pb::LeaseRevokeResponse { header: Some(header(write.revision())) })
    }

    pub(super) fn lease_checkpoint(&mut self, request: &pb::LeaseCheckpointRequest) -> Outcome {
        for checkpoint in &request.checkpoints {
            self.tables.leases.checkpoint(LeaseId(checkpoint.id), checkpoint.remaining_ttl);
        }
        Outcome::LeaseCheckpoint
    }
}
