//! Asserts the invariants of `docs/internals/consensus.md` where `Node::step` relies on them. A member that violates
//! one stops, because it could otherwise lose acknowledged writes. No input from a peer or a client can violate them.

use raft::eraftpb::Entry;

use super::super::log::is_change;
use super::Node;

impl Node {
    /// Asserts that the entries, term and vote are fsynced before a message that depends on them is sent (invariants 1
    /// and 2).
    pub(super) fn assert_durable(&self) {
        let raft = &self.raw.raft;
        assert!(self.log().has_flushed(raft.term, raft.vote), "a message would promise what is not flushed");
    }

    /// Asserts that an entry is committed and fsynced before `apply` acknowledges it. For a membership change, the
    /// commit index must also be in the WAL (invariants 1 and 3).
    pub(super) fn assert_committed(&self, entry: &Entry) {
        let (log, index) = (&self.raw.raft.raft_log, entry.index);
        assert!(index <= log.committed.min(log.persisted), "entry {index} is not committed and flushed");
        let may_be_forgotten = is_change(entry) && index > self.log().written_commit().0;
        assert!(!may_be_forgotten, "the commit of membership change {index} is not flushed");
    }

    /// Asserts that WAL space is reserved before a leader writes proposed entries (invariant 4). A new leader's empty
    /// entry is exempt, because raft appends it by itself.
    pub(super) fn assert_reserved(&self, entries: &[Entry]) {
        let is_proposal = |entry: &Entry| entry.term == self.raw.raft.term && !entry.data.is_empty();
        let has_proposal = self.is_leader() && entries.last().is_some_and(is_proposal);
        assert!(
            !has_proposal || self.log().reserved_bytes() > 0,
            "raft has taken a proposal without space in the log"
        );
    }
}
