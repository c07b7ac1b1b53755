//! Checks of received messages before raft gets them. Raft panics on messages that it considers impossible. It also
//! trusts that no member loses what it has acknowledged.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, ProgressState};

use super::super::entry_checksum::EntryChecksum;
use super::{Error, Node};
use crate::base::ids::{LogIndex, MemberId};

impl Node {
    /// Whether a message is for this member and its sender is not removed. A removed member may not know of its
    /// removal.
    pub(super) fn has_valid_addresses(&self, message: &Message) -> bool {
        let is_from_peer = message.from != self.id.0 && message.from != INVALID_ID;
        message.to == self.id.0 && is_from_peer && !self.members.is_removed(MemberId(message.from))
    }

    /// Whether raft may get the message. It must be consistent with the log.
    ///
    /// # Errors
    /// `LostEntries`: this member cannot continue.
    pub(super) fn matches_log(&mut self, message: &Message) -> Result<bool, Error> {
        let last = self.raw.raft.raft_log.last_index();
        let is_current = message.term >= self.raw.raft.term;
        match message.get_msg_type() {
            // A heartbeat commits only what this member has acknowledged. So its log was once longer than it is now.
            MessageType::MsgHeartbeat if is_current && message.commit > last => {
                Err(Error::LostEntries { announced: message.commit, last })
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if message.index > last => {
                tracing::debug!(from = message.from, index = message.index, last, "response beyond the log");
                Ok(false)
            }
            // Raft ignores the appends of an older leader.
            MessageType::MsgAppend if is_current => match self.first_contradiction(message) {
                Some(index) => {
                    self.start_dispute(message, index);
                    Ok(false)
                }
                None => Ok(!self.is_standby_ahead_of_append(message)),
            },
            _ => Ok(true),
        }
    }

    /// The first entry that differs from the leader's, although it is committed here or both have the same term. Raft
    /// guarantees that there is none while no member loses data. A member that forgot a term may lead in it again. Then
    /// different entries have the same index and term.
    fn first_contradiction(&self, message: &Message) -> Option<u64> {
        let (log, last) = (&self.raw.raft.raft_log, self.raw.raft.raft_log.last_index());
        // The term of a cut entry is unknown.
        let has_other_term = |index, term| log.term(index).is_ok_and(|known| known != 0 && known != term);
        let is_committed = |index| index <= log.committed;
        // First, the entry that the append follows.
        if is_committed(message.index) && has_other_term(message.index, message.log_term) {
            return Some(message.index);
        }
        // Then the checksum in a probe. An uncommitted entry may differ, because the leader will overwrite it. But if
        // index and term match, raft takes both logs for equal up to there, and would leave the difference in place.
        if let Some(checksum) = EntryChecksum::in_probe(message)
            && (is_committed(checksum.index.0) || log.match_term(message.index, message.log_term))
            && self
                .log()
                .checksum_before(checksum.index)
                .is_some_and(|local| local.index == checksum.index && local != checksum)
        {
            return Some(checksum.index.0);
        }
        // Last, the entries of the append that overlap this member's log.
        let overlapping = message.entries.iter().take_while(|entry| entry.index <= last);
        let differs = |entry: &&raft::eraftpb::Entry| match self.log().entry(LogIndex(entry.index)) {
            Some(local) if local.term == entry.term => {
                (&local.data, &local.context) != (&entry.data, &entry.context)
            }
            _ => is_committed(entry.index) && has_other_term(entry.index, entry.term),
        };
        overlapping.into_iter().find(differs).map(|entry| entry.index)
    }

    /// Adds the checksum of an entry to each probe. A probe goes to a member whose log the leader does not know yet.
    /// The member compares the checksum with that of its own entry. Heartbeats get the oldest entry to keep.
    pub(super) fn with_extensions(&self, mut messages: Vec<Message>) -> Vec<Message> {
        let is_probe = |message: &Message| {
            let progress = self.raw.raft.prs().get(message.to);
            message.get_msg_type() == MessageType::MsgAppend
                && progress.is_some_and(|progress| progress.state == ProgressState::Probe)
        };
        for message in &mut messages {
            if message.get_msg_type() == MessageType::MsgHeartbeat {
                self.add_retention_hint(message);
            } else if is_probe(message)
                && let Some(checksum) = self.log().checksum_before(LogIndex(message.index))
            {
                checksum.add_to(message);
            }
        }
        messages
    }
}
