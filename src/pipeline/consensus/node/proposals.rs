//! Turns the proposals of this member's callers into log entries, and queues them while there is no leader.

use raft::INVALID_ID;

use super::super::proposal::ProposalBatch;
use super::super::{ConsensusError, Proposal};
use super::{MAX_QUEUED, MAX_STEP_BYTES, Node};
use crate::base::memory;
use crate::state::command::Rejection;

/// The maximum bytes of proposals that wait for a leader, unless a single one is larger.
const MAX_QUEUED_BYTES: usize = 64 << 20;

impl Node {
    /// Whether a proposal would reach a leader now.
    pub(super) fn can_propose(&self) -> bool {
        self.raw.raft.leader_id != INVALID_ID && self.leader_lost_since.is_none() && !self.is_transferring()
    }

    /// Batches proposals into entries, and appends them or forwards them to the leader. Queues them while no leader is
    /// available. A proposal that raft refuses fails with an error.
    pub fn propose(&mut self, proposals: impl IntoIterator<Item = Proposal>) {
        if !self.can_propose() || !self.queued.is_empty() {
            let mut bytes: usize = self.queued.iter().map(|proposal| proposal.command.len()).sum();
            for proposal in proposals {
                bytes += proposal.command.len();
                // An empty queue accepts one proposal even if it exceeds the byte limit.
                let has_capacity =
                    self.queued.len() < MAX_QUEUED && bytes <= memory::part(16, MAX_QUEUED_BYTES);
                if has_capacity || self.queued.is_empty() {
                    self.queued.push_back(proposal);
                } else {
                    bytes -= proposal.command.len();
                    proposal.fail(&ConsensusError::TooManyRequests);
                }
            }
            return;
        }
        self.propose_now(proposals);
    }

    pub(crate) fn has_queued_proposals(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Fails the queued proposals that free no space.
    pub(crate) fn fail_queued_writes(&mut self, error: &ConsensusError) {
        for proposal in std::mem::take(&mut self.queued) {
            if proposal.allowed_when_full {
                self.queued.push_back(proposal);
            } else {
                proposal.fail(error);
            }
        }
    }

    /// Proposes as many queued proposals as fit in the next step. The remainder is proposed after that step.
    pub(super) fn propose_queued(&mut self) {
        if self.queued.is_empty() || !self.can_propose() {
            return;
        }
        let (mut proposals, mut bytes) = (Vec::new(), self.log().reserved_bytes());
        while bytes < MAX_STEP_BYTES
            && let Some(proposal) = self.queued.pop_front()
        {
            if !proposal.is_abandoned() {
                bytes += proposal.command.len();
                proposals.push(proposal);
            }
        }
        self.propose_now(proposals);
    }

    pub(super) fn propose_now(&mut self, proposals: impl IntoIterator<Item = Proposal>) {
        let (is_leader, is_mixed) = (self.is_leader(), self.is_mixed());
        let mut batch = ProposalBatch::default();
        for proposal in proposals {
            if !is_leader && !batch.may_join(&proposal) {
                self.propose_entry(std::mem::take(&mut batch));
            }
            batch.push(proposal);
            if batch.is_full() || is_mixed {
                self.propose_entry(std::mem::take(&mut batch));
            }
        }
        self.propose_entry(batch);
    }

    fn propose_entry(&mut self, mut batch: ProposalBatch) {
        let is_leader = self.is_leader();
        // Reserve WAL space first, because an entry that raft has accepted can no longer be refused.
        if is_leader && !batch.is_empty() {
            batch = self.reserve_for_batch(batch);
        }
        if batch.is_empty() {
            return;
        }
        if self.is_mixed() && self.is_of_other_term(&batch) {
            return batch.fail(&Rejection::OtherTerm.into());
        }
        let sequence = self.pending.next_sequence();
        let (data, replies) = self.entry_of(batch, sequence);
        let term = self.raw.raft.term;
        match self.raw.propose(Vec::new(), data.into()) {
            Ok(()) if is_leader => {
                self.pending.appended(self.raw.raft.raft_log.last_index(), term, sequence, replies);
            }
            Ok(()) => self.pending.forwarded(term, sequence, replies),
            Err(raft::Error::ProposalDropped) => replies.fail(&ConsensusError::TooManyRequests),
            Err(error) => {
                tracing::warn!(%error, "raft refused a proposal");
                replies.fail(&ConsensusError::NoLeader);
            }
        }
    }
}
