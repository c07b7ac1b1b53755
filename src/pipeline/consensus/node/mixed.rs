//! Handles proposals in a mixed cluster, which may contain etcd members. Each command gets a separate entry in etcd's
//! format. As in etcd, any member may propose a membership change.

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

    /// Encodes a batch as entry data, in etcd's format if the cluster may contain etcd members. Also returns the
    /// callers' reply channels. The command that finalizes the migration from etcd has no etcd equivalent, so it keeps
    /// Decklog's format.
    pub(super) fn entry_of(&self, batch: ProposalBatch, sequence: u64) -> (Bytes, Replies) {
        let as_etcd = self.only_command(&batch).and_then(|command| etcd::encode_entry(command, sequence));
        let (native, replies) = batch.finish(self.id, sequence);
        (as_etcd.unwrap_or(native), replies)
    }

    /// Checks whether the batch's command sets `only_in_term` to a term in which this member is not currently the
    /// leader. etcd's entry format cannot carry that condition, so it is checked before the command is proposed.
    pub(super) fn is_of_other_term(&self, batch: &ProposalBatch) -> bool {
        let term = self.only_command(batch).map_or(0, |command| command.only_in_term);
        term != 0 && !(self.is_leader() && term == self.raw.raft.term)
    }

    fn only_command(&self, batch: &ProposalBatch) -> Option<Command> {
        Command::decode(batch.only_command().filter(|_| self.is_mixed())?.clone()).ok()
    }

    /// Returns whether the message is a forwarded membership change. If so, proposes it, provided that this member
    /// leads a cluster that may contain etcd members. As in etcd, the change is dropped while another is pending.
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
