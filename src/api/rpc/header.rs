//! Response headers: cluster, member, raft term and revision.

use crate::base::ids::{ClusterId, MemberId, Revision};
use crate::pipeline::consensus::Handle;
use crate::state::mvcc::Reader;
use crate::wire::etcdserverpb::ResponseHeader;

/// Creates response headers. Cheap to clone.
#[derive(Clone)]
pub struct Headers {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub consensus: Handle,
    pub reader: Reader,
}

impl Headers {
    /// Fills in the cluster ID, member ID and raft term. If the header has no revision, the current revision is used.
    pub fn fill(&self, header: &mut Option<ResponseHeader>) {
        *header = Some(match header.map_or(0, |header| header.revision) {
            0 => self.now(),
            revision => self.at(Revision(revision)),
        });
    }

    /// Returns a header with the current revision.
    pub fn now(&self) -> ResponseHeader {
        self.at(self.reader.revision())
    }

    pub fn at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster.0,
            member_id: self.member.0,
            revision: revision.0,
            raft_term: self.consensus.status().term.0,
        }
    }
}
