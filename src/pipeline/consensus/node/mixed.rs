//! Proposals in a mixed cluster. Each command gets an entry of its own, in etcd's form. As in etcd, any member may
//! propose a membership change.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::super::proposal::{ProposalBatch, Replies};
use super::Node;
use crate::state::command::etcd::{self, EtcdEntryKind};
use crate::state::command::{self, Command, Kind};

impl Node {
    pub(super) fn is_mixed(&self) -> bool {
        self.members.mixed().is_some()
    }

    /// The data of an entry in the form of this cluster, and the replies to its callers. etcd has no command that ends
    /// a mixed cluster, so that one keeps Decklog's form.
    pub(super) fn entry_of(&self, batch: ProposalBatch, sequence: u64) -> (Bytes, Replies) {
        let as_etcd = self.only_command(&batch).and_then(|command| etcd::encode_entry(command, sequence));
        let (native, replies) = batch.finish(self.id, sequence);
        (as_etcd.unwrap_or(native), replies)
    }

    /// Whether a command is bound to a term in which this member does not lead. An entry of etcd cannot name a term, so
    /// this is checked before the log.
    pub(super) fn is_of_other_term(&self, batch: &ProposalBatch) -> bool {
        let term = self.only_command(batch).map_or(0, |command| command.only_in_term);
        term != 0 && !(self.is_leader() && term == self.raw.raft.term)
    }

    fn only_command(&self, batch: &ProposalBatch) -> Option<Command> {
        Command::decode(batch.only_command().filter(|_| self.is_mixed())?.clone()).ok()
    }

    /// Takes a forwarded membership change, and returns whether the message was one. As in etcd, it is dropped while
    /// another change is pending.
    pub(super) fn receive_change(&mut self, message: &Message) -> bool {
        let is_change = |data| matches!(etcd::unwrap(data), Some((EtcdEntryKind::ConfChange, _)));
        let is_proposal = message.get_msg_type() == MessageType::MsgPropose;
        let Some(entry) = message.entries.first().filter(|entry| is_proposal && is_change(&entry.data))
        else {
            return false;
        };
        let command = command::decode(0, &entry.data).ok().and_then(|mut batch| batch.commands.pop());
        if let Some(Kind::MemberChange(change)) = command.and_then(|command| command.kind)
            && self.is_leader()
            && self.is_mixed()
            && let Err(error) = self.raw.propose_conf_change(entry.data.to_vec(), self.to_raft(&change))
        {
            tracing::warn!(%error, "raft refused a membership change");
        }
        true
    }
}
