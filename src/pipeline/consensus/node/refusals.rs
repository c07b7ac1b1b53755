//! Tells a follower that its proposal did not reach the log. Otherwise its callers would wait until they time out.
//!
//! A refusal is a response to a heartbeat with `reject` set, which a follower of an earlier release ignores. Its context
//! is the cause (u8) and the proposal's sequence number (u64, big endian). etcd has no such message, so its
//! links leave refusals out. Callers there time out, and only the log of the refusing member has the cause.

use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::super::ConsensusError;
use super::super::pending::sequence_of;
use super::{Fitness, Node};
use crate::base::ids::MemberId;

/// The follower proposes the commands again, while their callers have time left.
const TRY_AGAIN: u8 = 0;
const NO_SPACE: u8 = 1;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The origin of a forwarded proposal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposalOrigin {
    member: MemberId,
    sequence: u64,
}

impl ProposalOrigin {
    /// `None` for other messages. Raft forwards each entry in a message of its own.
    pub fn of(message: &Message) -> Option<Self> {
        let entry = message.entries.first().filter(|_| message.get_msg_type() == MessageType::MsgPropose)?;
        let member = MemberId(message.from);
        Some(Self { member, sequence: sequence_of(member, &entry.data)? })
    }
}

/// Counts the refusals that are sent, and logs them now and then.
#[derive(Default)]
pub(crate) struct RefusalLog {
    for_now: u64,
    for_space: u64,
    next_line: Option<Instant>,
}

impl RefusalLog {
    pub fn count(&mut self, refusal: &Message) {
        match refusal.context.first() {
            Some(&NO_SPACE) => self.for_space += 1,
            _ => self.for_now += 1,
        }
    }

    pub fn tick(&mut self, now: Instant) {
        let Self { for_now, for_space, next_line } = *self;
        if for_now + for_space > 0 && next_line <= Some(now) {
            let hint =
                "members that run etcd or Decklog up to 0.3.0 cannot be told, so their clients time out";
            tracing::warn!(for_now, for_space, hint, "refused proposals of other members");
            *self = Self { next_line: Some(now + LOG_INTERVAL), ..Self::default() };
        }
    }
}

impl Node {
    /// Refuses a proposal that this member or the next leader may take soon.
    pub(crate) fn refuse_for_now(&mut self, proposal: &Message) {
        self.ask_to_try_again(ProposalOrigin::of(proposal));
    }

    /// The error for a proposal that finds no space. A full leader hands over if it can, and the next one may have
    /// space. So the callers get `TooManyRequests`, which `Handle` retries, unless no other leader would help.
    pub(crate) fn error_for_space(&self) -> ConsensusError {
        let is_final = self.is_leader()
            && (self.needs_full_follower() || self.ready_successors(Fitness::Unknown).is_empty());
        if is_final { ConsensusError::NoSpace } else { ConsensusError::TooManyRequests }
    }

    /// Refuses a proposal for lack of space.
    pub(crate) fn refuse_for_space(&mut self, proposal: &Message) {
        let is_final = self.error_for_space() == ConsensusError::NoSpace;
        self.refuse(ProposalOrigin::of(proposal), if is_final { NO_SPACE } else { TRY_AGAIN });
    }

    /// Refuses a proposal that a full queue has dropped, on its way from this member or to it.
    pub(crate) fn refuse_dropped(&mut self, origin: ProposalOrigin) {
        if origin.member == self.id {
            self.pending.refused(origin.sequence, &ConsensusError::TooManyRequests);
        } else {
            self.ask_to_try_again(Some(origin));
        }
    }

    pub(super) fn ask_to_try_again(&mut self, proposer: Option<ProposalOrigin>) {
        self.refuse(proposer, TRY_AGAIN);
    }

    pub(super) fn receive_refusal(&mut self, refusal: &Message) {
        if let Some((cause, sequence)) = refusal.context.split_first()
            && let Ok(sequence) = sequence.try_into()
        {
            let error = match *cause {
                NO_SPACE => ConsensusError::NoSpace,
                _ => ConsensusError::TooManyRequests,
            };
            self.pending.refused(u64::from_be_bytes(sequence), &error);
        }
    }

    fn refuse(&mut self, proposer: Option<ProposalOrigin>, cause: u8) {
        let Some(ProposalOrigin { member, sequence }) = proposer else { return };
        let mut refusal = Message::default();
        refusal.set_msg_type(MessageType::MsgHeartbeatResponse);
        (refusal.from, refusal.to, refusal.term) = (self.id.0, member.0, self.raw.raft.term);
        refusal.reject = true;
        refusal.context = [&[cause][..], &sequence.to_be_bytes()].concat().into();
        self.responses.push(refusal);
    }
}
