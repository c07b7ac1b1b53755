//! Tells a follower that its proposal did not reach the log. Otherwise its callers would wait until they time out.
//!
//! A refusal is a response to a heartbeat with `reject` set, which a follower of an earlier release ignores. Its context
//! is the cause (u8) and the proposal's sequence number (u64, big endian). A mixed cluster has no refusals, like etcd.

use raft::eraftpb::{Message, MessageType};

use super::super::ConsensusError;
use super::super::pending::sequence_of;
use super::{Fitness, Node};
use crate::base::ids::MemberId;

/// The follower proposes the commands again, while their callers have time left.
const TRY_AGAIN: u8 = 0;
const NO_SPACE: u8 = 1;

/// The origin of a forwarded proposal.
#[derive(Clone, Copy)]
pub(super) struct ProposalOrigin {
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

impl Node {
    /// Refuses a proposal that this member or the next leader may take soon.
    pub(crate) fn refuse_for_now(&mut self, proposal: &Message) {
        self.ask_to_try_again(ProposalOrigin::of(proposal));
    }

    /// Refuses a proposal for lack of space. Its callers get that error only if another leader would not help.
    pub(crate) fn refuse_for_space(&mut self, proposal: &Message) {
        let is_final = self.is_leader()
            && (self.needs_full_follower() || self.ready_successors(Fitness::Unknown).is_empty());
        self.refuse(ProposalOrigin::of(proposal), if is_final { NO_SPACE } else { TRY_AGAIN });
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
        let Some(ProposalOrigin { member, sequence }) = proposer.filter(|_| !self.is_mixed()) else { return };
        let mut refusal = Message::default();
        refusal.set_msg_type(MessageType::MsgHeartbeatResponse);
        (refusal.from, refusal.to, refusal.term) = (self.id.0, member.0, self.raw.raft.term);
        refusal.reject = true;
        refusal.context = [&[cause][..], &sequence.to_be_bytes()].concat().into();
        self.responses.push(refusal);
    }
}
