//! Validates received messages before raft sees them. Raft panics on messages that it considers impossible, and assumes
//! that no member loses entries that it has acknowledged.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, ProgressState};

use super::super::entry_checksum::EntryChecksum;
use super::{Error, Node};
use crate::base::ids::{LogIndex, MemberId};

impl Node {
    /// Checks that a message is addressed to this member and comes from a peer that has not been removed. A removed
    /// member may keep sending, because it may not know of its removal.
    pub(super) fn has_valid_addresses(&self, message: &Message) -> bool {
        let is_from_peer = message.from != self.id.0 && message.from != INVALID_ID;
        message.to == self.id.0 && is_from_peer && !self.members.is_removed(MemberId(message.from))
    }

    /// Checks whether the message is consistent with this member's log, and so may be passed to raft.
    ///
    /// # Errors
    /// `LostEntries`: this member cannot continue.
    pub(super) fn matches_log(&mut self, message: &Message) -> Result<bool, Error> {
        let last = self.raw.raft.raft_log.last_index();
        let is_current = message.term >= self.raw.raft.term;
        match message.get_msg_type() {
            // A heartbeat commits only entries that this member has acknowledged, so a commit index beyond the log
            // proves that entries were lost.
            MessageType::MsgHeartbeat if is_current && message.commit > last => {
                Err(Error::LostEntries { announced: message.commit, last })
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if message.index > last => {
                tracing::debug!(from = message.from, index = message.index, last, "response beyond the log");
                Ok(false)
            }
            // Check only appends from the current term or later, because raft ignores older ones.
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

    /// Returns the index of the first local entry that differs from the leader's even though it is committed here or
    /// has the same term. Raft rules this out as long as no member loses data. A member that forgot a term, however,
    /// may lead in it again and write different entries with the same index and term.
    fn first_contradiction(&self, message: &Message) -> Option<u64> {
        let (log, last) = (&self.raw.raft.raft_log, self.raw.raft.raft_log.last_index());
        // The term of a truncated entry is unknown, which does not count as a difference.
        let has_other_term = |index, term| log.term(index).is_ok_and(|known| known != 0 && known != term);
        let is_committed = |index| index <= log.committed;
        // First, compare the entry that precedes the append.
        if is_committed(message.index) && has_other_term(message.index, message.log_term) {
            return Some(message.index);
        }
        // Next, compare the entry checksum that the leader adds to an append while it probes this member's log. An
        // uncommitted entry may differ, because the leader will overwrite it. If the index and term match, however,
        // raft considers the logs equal up to that point, and would never repair the difference.
        if let Some(checksum) = EntryChecksum::in_probe(message)
            && (is_committed(checksum.index.0) || log.match_term(message.index, message.log_term))
            && self
                .log()
                .checksum_before(checksum.index)
                .is_some_and(|local| local.index == checksum.index && local != checksum)
        {
            return Some(checksum.index.0);
        }
        // Finally, compare the append's entries that overlap this member's log.
        let overlapping = message.entries.iter().take_while(|entry| entry.index <= last);
        let differs = |entry: &&raft::eraftpb::Entry| match self.log().entry(LogIndex(entry.index)) {
            Some(local) if local.term == entry.term => {
                (&local.data, &local.context) != (&entry.data, &entry.context)
            }
            _ => is_committed(entry.index) && has_other_term(entry.index, entry.term),
        };
        overlapping.into_iter().find(differs).map(|entry| entry.index)
    }

    /// Adds to each heartbeat a hint about which entries to retain for lagging members, and to each probe an entry's
    /// checksum. A probe is an append to a member whose log the leader does not know yet. That member compares the
    /// checksum with that of its own entry.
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
