//! Notifies a follower that a proposal it forwarded was not added to the raft log. Raft drops such proposals silently,
//! so their callers would otherwise wait until they time out.
//!
//! etcd has no such message, so its callers do time out, and the cause appears only in the refusing member's log
//! output.

use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::super::ConsensusError;
use super::super::extensions::{Refusal, RefusalCause};
use super::super::health::DiskHealth;
use super::super::pending::sequence_of;
use super::Node;
use crate::base::ids::MemberId;

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The origin of a forwarded proposal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposalOrigin {
    member: MemberId,
    sequence: u64,
}

impl ProposalOrigin {
    /// Returns the origin of a forwarded proposal, or `None` if `message` is not one. Raft forwards each entry in a
    /// separate message.
    pub fn of(message: &Message) -> Option<Self> {
        let entry = message.entries.first().filter(|_| message.get_msg_type() == MessageType::MsgPropose)?;
        let member = MemberId(message.from);
        Some(Self { member, sequence: sequence_of(member, &entry.data)? })
    }
}

/// Counts the forwarded proposals that this member refuses, and logs the counts at most once per `LOG_INTERVAL`.
#[derive(Default)]
pub(crate) struct RefusalLog {
    try_again: u64,
    no_space: u64,
    next_warning: Option<Instant>,
}

impl RefusalLog {
    /// Counts `message` if it is the refusal of a forwarded proposal, and returns whether it is one.
    pub fn count(&mut self, message: &Message) -> bool {
        let Some(refusal) = Refusal::of(message) else { return false };
        match refusal.cause {
            RefusalCause::NoSpace => self.no_space += 1,
            RefusalCause::TryAgain => self.try_again += 1,
        }
        true
    }

    pub fn tick(&mut self, now: Instant) {
        let Self { try_again, no_space, next_warning } = *self;
        if try_again + no_space > 0 && next_warning <= Some(now) {
            let hint = "members that run etcd cannot be notified, so their clients time out";
            tracing::warn!(
                for_now = try_again,
                for_space = no_space,
                hint,
                "refused proposals from other members"
            );
            *self = Self { next_warning: Some(now + LOG_INTERVAL), ..Self::default() };
        }
    }
}

impl Node {
    /// Refuses a forwarded proposal and asks its proposer to retry, because this member or the next leader may accept
    /// it soon.
    pub(crate) fn refuse_temporarily(&mut self, proposal: &Message) {
        self.ask_to_try_again(ProposalOrigin::of(proposal));
    }

    /// Returns the error for a proposal that is refused for lack of space. A leader with a full disk transfers
    /// leadership if it can, and the next leader may have space. The error is therefore `TooManyRequests`, which
    /// `Handle` retries, unless no other leader would help.
    pub(crate) fn error_for_space(&self) -> ConsensusError {
        let is_final = self.is_leader()
            && (self.needs_full_follower() || self.ready_successors(DiskHealth::Unknown).is_empty());
        if is_final { ConsensusError::NoSpace } else { ConsensusError::TooManyRequests }
    }

    /// Refuses a forwarded proposal. The proposer retries unless `error` is `NoSpace`.
    pub(crate) fn refuse_with(&mut self, proposal: &Message, error: &ConsensusError) {
        let is_final = *error == ConsensusError::NoSpace;
        let cause = if is_final { RefusalCause::NoSpace } else { RefusalCause::TryAgain };
        self.refuse(ProposalOrigin::of(proposal), cause);
    }

    /// Refuses a forwarded proposal that a full queue has dropped, whether this member was its sender or its recipient.
    pub(crate) fn refuse_dropped(&mut self, origin: ProposalOrigin) {
        if origin.member == self.id {
            self.pending.refused(origin.sequence, &ConsensusError::TooManyRequests);
        } else {
            self.ask_to_try_again(Some(origin));
        }
    }

    pub(super) fn ask_to_try_again(&mut self, proposer: Option<ProposalOrigin>) {
        self.refuse(proposer, RefusalCause::TryAgain);
    }

    pub(super) fn receive_refusal(&mut self, Refusal { cause, sequence }: Refusal) {
        let error = match cause {
            RefusalCause::NoSpace => ConsensusError::NoSpace,
            RefusalCause::TryAgain => ConsensusError::TooManyRequests,
        };
        self.pending.refused(sequence, &error);
    }

    fn refuse(&mut self, proposer: Option<ProposalOrigin>, cause: RefusalCause) {
        let Some(ProposalOrigin { member, sequence }) = proposer else { return };
        let mut refusal = Refusal { cause, sequence }.to_message();
        (refusal.from, refusal.to, refusal.term) = (self.id.0, member.0, self.raw.raft.term);
        self.responses.push(refusal);
    }
}
