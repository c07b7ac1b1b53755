//! Executes the lease commands: grant, revoke and checkpoint.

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
        self.tables.leases.record_checksum(self.current_entry());
        let header = Some(header(self.keyspace.revision()));
        Ok(pb::LeaseGrantResponse { header, id: request.id, ttl, error: String::new() })
    }

    /// Removes a lease and deletes its keys in key order, all in one revision.
    pub(super) fn lease_revoke(
        &mut self,
        request: &pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Failure> {
        let keys = self.tables.leases.revoke(LeaseId(request.id))?;
        self.tables.leases.record_checksum(self.current_entry());
        let mut write = self.keyspace.write();
        for key in keys {
            write.delete_range(&KeyRange::One(key));
        }
        Ok(pb::LeaseRevokeResponse { header: Some(header(write.revision())) })
    }

    pub(super) fn lease_checkpoint(&mut self, request: &pb::LeaseCheckpointRequest) -> Outcome {
        // A cluster that may contain etcd members stores no lease checkpoints. An etcd leader renews leases without
        // clearing their checkpoints, so a stale one could expire a lease early.
        let is_mixed = self.tables.members.now().mixed().is_some();
        for checkpoint in &request.checkpoints {
            let remaining = if is_mixed { 0 } else { checkpoint.remaining_ttl };
            self.tables.leases.checkpoint(LeaseId(checkpoint.id), remaining);
        }
        Outcome::LeaseCheckpoint
    }
}
