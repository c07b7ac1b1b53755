//! Checks the invariants of `docs/internals/consensus.md` where a step relies on them. A member that breaks one stops,
//! because it could otherwise lose acknowledged writes. No input of a peer or a client can break them.

use raft::eraftpb::Entry;

use super::super::log::is_change;
use super::Node;

impl Node {
    /// Invariants 1 and 2, before messages that promise entries, a term or a vote.
    pub(super) fn assert_durable(&self) {
        let raft = &self.raw.raft;
        assert!(self.log().has_flushed(raft.term, raft.vote), "a message would promise what is not flushed");
    }

    /// Invariants 1 and 3, before a committed entry goes to `apply`, which acknowledges it.
    pub(super) fn assert_committed(&self, entry: &Entry) {
        let (log, index) = (&self.raw.raft.raft_log, entry.index);
        assert!(index <= log.committed.min(log.persisted), "entry {index} is not committed and flushed");
        let may_be_forgotten = is_change(entry) && index > self.log().written_commit().0;
        assert!(!may_be_forgotten, "the commit of membership change {index} is not flushed");
    }

    /// Invariant 4, before a leader writes its new entries. Raft adds the empty entry of a new leader by itself.
    pub(super) fn assert_reserved(&self, entries: &[Entry]) {
        let is_proposal = |entry: &Entry| entry.term == self.raw.raft.term && !entry.data.is_empty();
        let has_proposal = self.is_leader() && entries.last().is_some_and(is_proposal);
        assert!(
            !has_proposal || self.log().reserved_bytes() > 0,
            "raft has taken a proposal without space in the log"
        );
    }
}
