//! Omits append responses that tell the leader nothing new. In a lightly loaded cluster, they are two of a write's
//! eight messages.
//!
//! Raft treats an omitted response as a lost message. If the first response was also lost, the leader repeats its
//! append after a heartbeat. The repeated append carries no new commit index, so it gets a response.

use raft::eraftpb::{Message, MessageType};

use super::Node;
use crate::base::ids::LogIndex;

impl Node {
    /// Checks whether a message only raises the commit index, so that the leader needs no response. Excludes the commit
    /// of a membership change, because a leader that removes itself stays until responses show that its peers know of
    /// the commit.
    pub(super) fn only_advances_commit(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppend
            && message.entries.is_empty()
            && message.commit.min(message.index) > self.raw.raft.raft_log.committed
            && !self.raw.store().commits_change(LogIndex(message.commit), &[])
    }

    /// Drops the response to the append that raft has just handled, if that append only raised the commit index and the
    /// response repeats the previous one.
    pub(super) fn drop_repeated_response(&mut self, only_advanced_commit: bool) {
        let messages = &mut self.raw.raft.msgs;
        let accepts = |last: &&Message| last.get_msg_type() == MessageType::MsgAppendResponse && !last.reject;
        let Some(accepted) = messages.last().filter(accepts).map(|last| (last.term, last.index)) else {
            return;
        };
        if std::mem::replace(&mut self.last_accepted, accepted) == accepted && only_advanced_commit {
            messages.pop();
        }
    }
}
