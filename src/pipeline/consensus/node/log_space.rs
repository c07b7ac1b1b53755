//! Reserves space in the log before raft takes an entry, and refuses entries that do not fit.

use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::super::proposal::ProposalBatch;
use super::Node;
use crate::state::command;
use crate::storage;
use crate::storage::wal::Shortage;

/// The most bytes that the log needs for an entry in addition to its data.
const ENTRY_OVERHEAD: usize = 64;

impl Node {
    /// See `Wal::shortage`.
    pub(crate) fn log_shortage(&mut self) -> Option<Shortage> {
        self.raw.mut_store().shortage()
    }

    /// Reserves space for the entries of a message. On an error the caller drops the message, and a leader sends its
    /// entries again.
    pub(super) fn reserve_for(&mut self, message: &Message) -> Result<(), storage::Error> {
        let allowed_when_full =
            || message.entries.iter().all(|entry| command::batch_allowed_when_full(&entry.data));
        match message.get_msg_type() {
            MessageType::MsgPropose if self.raw.raft.state == StateRole::Leader => {
                let bytes = bytes_of(&message.entries);
                let log = self.raw.mut_store();
                log.reserve(bytes).or_else(|fault| {
                    if allowed_when_full() { log.reserve_with_spares(bytes) } else { Err(fault) }
                })
            }
            MessageType::MsgAppend => match self.entries_to_append(message) {
                [] => Ok(()),
                entries => self.raw.mut_store().reserve_with_spares(bytes_of(entries)),
            },
            _ => Ok(()),
        }
    }

    /// The entries of a leader's message that raft will append. Messages of an older term, entries after a gap and
    /// known entries are left out.
    fn entries_to_append<'a>(&self, message: &'a Message) -> &'a [Entry] {
        let log = &self.raw.raft.raft_log;
        let is_refused = message.term < self.raw.raft.term
            || message.index < log.committed
            || !log.match_term(message.index, message.log_term);
        if is_refused {
            return &[];
        }
        let is_here = |entry: &Entry| log.match_term(entry.index, entry.term);
        let first = message.entries.iter().position(|entry| !is_here(entry));
        first.and_then(|first| message.entries.get(first..)).unwrap_or_default()
    }

    /// Reserves space for proposals in this leader's log. On a full disk it fails those that free no space, and returns
    /// the others.
    pub(super) fn reserve_for_batch(&mut self, batch: ProposalBatch) -> ProposalBatch {
        let Err(fault) = self.raw.mut_store().reserve(batch.bytes()) else {
            return batch;
        };
        tracing::debug!(%fault, "the WAL cannot accept a proposal");
        let error = self.error_for_space();
        let batch = batch.keep_allowed_when_full(&error);
        if self.raw.mut_store().reserve_with_spares(batch.bytes()).is_ok() {
            return batch;
        }
        batch.fail(&error);
        ProposalBatch::default()
    }
}

fn bytes_of(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.data.len() + entry.context.len() + ENTRY_OVERHEAD).sum()
}
