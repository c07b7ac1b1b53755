//! Proposals, their batching into raft entries, and the replies to their callers. An entry's data is an encoded
//! `command::Batch`, which this module assembles from commands that are already encoded.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::oneshot;

use super::ConsensusError;
use crate::base::ids::MemberId;
use crate::base::reply_queue::{Outbox, ReplyQueue};
use crate::state::command::{Command, CommandResult, Outcome};

/// A batch is full once it has this many bytes of commands. Further commands go into the next entry.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The maximum bytes of an entry's data in addition to its commands.
const BATCH_HEADER_BYTES: usize = 24;

/// A command that is waiting to be added to the raft log, with the reply channel to its caller.
#[derive(Debug)]
pub struct Proposal {
    /// The encoded `command::Command`.
    pub command: Bytes,
    /// Whether the command is accepted on a full disk. See `command::allowed_when_full`.
    pub allowed_when_full: bool,
    pub reply: oneshot::Sender<Result<Outcome, ConsensusError>>,
    /// The queue that delivers the reply on the caller's thread.
    pub reply_queue: ReplyQueue,
}

impl Proposal {
    /// Checks whether the caller has stopped waiting, in which case the command must not reach the raft log. The client
    /// may have retried on another member long ago, and a late Unlock, for example, would then release a newer lock.
    ///
    /// The leader's lease checkpoints and expiries, which set `only_in_term`, are never abandoned. The lease table
    /// counts each proposed checkpoint until it is applied.
    pub(super) fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
            && Command::decode(self.command.clone()).ok().is_none_or(|command| command.only_in_term == 0)
    }

    pub(super) fn fail(self, error: &ConsensusError) {
        drop(self.reply.send(Err(error.clone())));
    }
}

/// The reply channels for one entry's commands, in the order of the commands.
#[derive(Debug, Default)]
pub struct Replies(Vec<(oneshot::Sender<Result<Outcome, ConsensusError>>, ReplyQueue)>);

impl Replies {
    /// Queues each caller's outcome in `outbox`. Replies to callers that have stopped waiting have no effect.
    pub fn respond(self, outcomes: Vec<CommandResult>, outbox: &mut Outbox) {
        for ((reply, reply_queue), outcome) in self.0.into_iter().zip(outcomes) {
            outbox.push(&reply_queue, move || drop(reply.send(outcome.map_err(ConsensusError::Rejected))));
        }
    }

    /// Checks whether all callers have stopped waiting.
    pub(crate) fn are_closed(&self) -> bool {
        self.0.iter().all(|(reply, _)| reply.is_closed())
    }

    pub fn fail(self, error: &ConsensusError) {
        for (reply, _) in self.0 {
            drop(reply.send(Err(error.clone())));
        }
    }
}

/// The proposals for one entry.
#[derive(Debug, Default)]
pub(super) struct ProposalBatch {
    proposals: Vec<Proposal>,
    bytes: usize,
}

impl ProposalBatch {
    pub fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }

    /// The encoded command, if there is exactly one.
    pub fn only_command(&self) -> Option<&Bytes> {
        self.proposals.first().filter(|_| self.proposals.len() == 1).map(|proposal| &proposal.command)
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_BATCH_BYTES
    }

    /// Returns an upper bound on the size of the entry's data.
    pub fn bytes(&self) -> usize {
        self.bytes + BATCH_HEADER_BYTES
    }

    pub fn push(&mut self, proposal: Proposal) {
        self.bytes += proposal.command.len() + 8;
        self.proposals.push(proposal);
    }

    /// Checks whether a proposal may join this batch. A leader with a full disk refuses forwarded entries as a whole,
    /// so commands that free space must not share an entry with other commands.
    pub fn may_join(&self, proposal: &Proposal) -> bool {
        self.proposals.first().is_none_or(|first| first.allowed_when_full == proposal.allowed_when_full)
    }

    /// Keeps the proposals that free space, and fails the others.
    pub fn keep_allowed_when_full(self, error: &ConsensusError) -> Self {
        let (kept, refused): (Vec<_>, Vec<_>) =
            self.proposals.into_iter().partition(|proposal| proposal.allowed_when_full);
        refused.into_iter().for_each(|proposal| proposal.fail(error));
        let mut batch = Self::default();
        kept.into_iter().for_each(|proposal| batch.push(proposal));
        batch
    }

    pub fn fail(self, error: &ConsensusError) {
        self.proposals.into_iter().for_each(|proposal| proposal.fail(error));
    }

    /// Encodes the batch as entry data, and returns it with the callers' reply channels.
    pub fn finish(self, proposer: MemberId, sequence: u64) -> (Bytes, Replies) {
        let mut data = BytesMut::with_capacity(self.bytes());
        encode_key(1, WireType::Varint, &mut data);
        encode_varint(proposer.0, &mut data);
        encode_key(2, WireType::Varint, &mut data);
        encode_varint(sequence, &mut data);
        let mut replies = Replies::default();
        for proposal in self.proposals {
            encode_key(3, WireType::LengthDelimited, &mut data);
            encode_varint(proposal.command.len() as u64, &mut data);
            data.put(proposal.command);
            replies.0.push((proposal.reply, proposal.reply_queue));
        }
        (data.freeze(), replies)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::state::command::{self, Command, Kind};
    use crate::wire::etcdserverpb::PutRequest;

    #[test]
    fn a_batch_of_encoded_commands_is_a_valid_message() {
        let commands: Vec<Command> = [b"a".as_slice(), b"", b"ccc"]
            .iter()
            .map(|key| {
                Kind::Put(PutRequest { key: Bytes::copy_from_slice(key), ..PutRequest::default() }).into()
            })
            .collect();
        let mut batch = ProposalBatch::default();
        for command in &commands {
            let (reply, _) = oneshot::channel();
            let command = command.encode_to_vec().into();
            batch.push(Proposal {
                command,
                allowed_when_full: false,
                reply,
                reply_queue: ReplyQueue::current(),
            });
        }
        let (data, _) = batch.finish(MemberId(u64::MAX), 300);
        let batch = command::decode(1, &data).expect("valid batch");
        assert_eq!(batch, command::Batch { proposer: u64::MAX, sequence: 300, commands });
    }
}
