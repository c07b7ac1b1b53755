//! Leaves out responses that tell the leader nothing new. In a quiet cluster, they are two of a write's eight messages.
//!
//! To raft they are lost messages. If the first response was lost too, the leader repeats its append after a heartbeat.
//! That append brings no new commit index, so it gets a response.

use raft::eraftpb::{Message, MessageType};

use super::Node;
use crate::base::ids::LogIndex;

impl Node {
    /// Whether a message only raises the commit index, so that the leader needs no response. The commit of a membership
    /// change does not count: a leader that removes itself stays until the responses show that the others know it.
    pub(super) fn only_advances_commit(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppend
            && message.entries.is_empty()
            && message.commit.min(message.index) > self.raw.raft.raft_log.committed
            && !self.raw.store().commits_change(LogIndex(message.commit), &[])
    }

    /// Called after raft has handled an append.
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
