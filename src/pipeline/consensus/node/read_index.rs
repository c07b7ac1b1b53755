//! ReadIndex rounds: each serves the readers of this member and, on the leader, those of other members.

use bytes::Bytes;
use raft::INVALID_ID;
use raft::eraftpb::{Entry, Message, MessageType};

use super::super::ConsensusError;
use super::super::extensions::ReaderTerm;
use super::super::read_index::{GrantedReads, ReadReply, ReadRequest, RoundContext};
use super::{MAX_QUEUED, Node};
use crate::base::ids::{LogIndex, MemberId};

/// Ticks without a response after which another round starts. With a heartbeat of 100 ms this happens as often as in
/// etcd.
const READ_RETRY_TICKS: u64 = 5;

impl Node {
    /// Adds a reader that waits for the next round.
    pub fn read(&mut self, reader: ReadReply) {
        if self.reads.len() < MAX_QUEUED {
            self.reads.add(reader);
        } else {
            drop(reader.reply.send(Err(ConsensusError::TooManyRequests)));
        }
    }

    /// Whether a round is running. New readers wait for the next one.
    pub fn has_round(&self) -> bool {
        self.reads.has_round(self.ticks, READ_RETRY_TICKS)
    }

    /// Handles the ReadIndex request of another member on the leader. If the request is dropped, its sender repeats it.
    pub(super) fn receive_read_request(&mut self, message: &Message) {
        let context = message.entries.first().map(|entry| RoundContext::try_from(&entry.data[..]));
        let Some(Ok(context)) = context else {
            return;
        };
        let request = ReadRequest { member: MemberId(message.from), context };
        if self.is_quorum_with_sender(message) {
            let response = self.read_response_to(request, self.raw.raft.raft_log.committed);
            self.responses.push(response);
        } else if self.reads.len() < MAX_QUEUED {
            self.reads.add_request(request);
        }
    }

    /// Whether the leader can answer a ReadIndex request without a round. The sender was still in the leader's term
    /// when it asked, and so is the leader now. If both are a quorum, no newer leader existed when the readers came.
    /// Any two of three voters are a quorum.
    fn is_quorum_with_sender(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        let mut both = std::collections::HashSet::default();
        both.extend([self.id.0, message.from]);
        ReaderTerm::of(message).0 == self.term()
            && raft.commit_to_current_term()
            && raft.prs().has_quorum(&both)
    }

    /// Starts a round for the waiting readers, if there is a leader that can answer it.
    pub(super) fn start_round(&mut self) {
        let raft = &self.raw.raft;
        // Until a new leader has committed an entry of its term, its commit index may be below its predecessor's (raft
        // thesis, 6.4). Raft would drop the request, and the readers would wait for the retry.
        let can_request = self.leader_lost_since.is_none()
            && raft.leader_id != INVALID_ID
            && (!self.is_leader() || raft.commit_to_current_term());
        if can_request && self.reads.need_round(self.ticks, READ_RETRY_TICKS) {
            let context = self.reads.start_round(self.ticks);
            self.record_standby_round(context);
            self.raw.read_index(context.to_vec());
            if self.is_leader() {
                self.limit_round_to_quorum(&context);
            }
            // The leader needs this member's term for `is_quorum_with_sender`.
            let term = ReaderTerm(self.term());
            if let Some(request) = self.raw.raft.msgs.last_mut()
                && request.get_msg_type() == MessageType::MsgReadIndex
            {
                term.add_to(request);
            }
            // A single voter has confirmed the round already.
            self.complete_rounds();
        }
    }

    pub(super) fn record_voter_activity(&mut self, member: u64) {
        if self.recent_voters.last() != Some(&member) {
            let voters = self.raw.raft.prs().conf().voters();
            self.recent_voters.retain(|known| *known != member && voters.contains(*known));
            self.recent_voters.extend(voters.contains(member).then_some(member));
        }
    }

    /// Keeps only as many of the round's heartbeats as the leader needs for a quorum. They go to the voters with the
    /// most recent messages. These respond soonest, and other messages for them leave in the same batch. The loop calls
    /// `ask_all` when this takes too long.
    fn limit_round_to_quorum(&mut self, context: &RoundContext) {
        let raft = &mut self.raw.raft;
        let mut contacted = std::collections::HashSet::default();
        contacted.insert(self.id.0);
        let mut recent_voters = self.recent_voters.iter().rev();
        while !raft.prs().has_quorum(&contacted) {
            // If too few voters have been heard yet, all heartbeats stay.
            let Some(member) = recent_voters.next() else { return };
            contacted.insert(*member);
        }
        let before = raft.msgs.len();
        raft.msgs.retain(|message| message.context != context[..] || contacted.contains(&message.to));
        if raft.msgs.len() < before {
            self.reads.set_partial();
        }
    }

    /// The number of the leader's round, if it has not asked all members yet.
    pub fn partial_round(&self) -> Option<u64> {
        self.reads.partial_round()
    }

    /// Asks all members to confirm the round. New readers need not wait for its end.
    pub fn ask_all(&mut self) {
        if self.is_leader() {
            self.raw.raft.bcast_heartbeat();
        }
        self.reads.set_late();
    }

    /// Takes the readers whose round is complete. The loop does this before it sends messages, so that the request of
    /// the next round leaves with them.
    pub fn take_granted(&mut self) -> Vec<GrantedReads> {
        std::mem::take(&mut self.granted)
    }

    pub fn has_granted(&self) -> bool {
        !self.granted.is_empty()
    }

    /// Completes the rounds that raft has confirmed. Their readers are granted, and other members that waited for them
    /// get a response.
    pub(super) fn complete_rounds(&mut self) {
        for state in std::mem::take(&mut self.raw.raft.read_states) {
            if !self.accepts_read_index(&state) {
                continue;
            }
            let Some((granted, members)) =
                self.reads.complete_round(&state.request_ctx, LogIndex(state.index))
            else {
                continue;
            };
            self.granted.push(granted);
            for request in members {
                let response = self.read_response_to(request, state.index);
                self.responses.push(response);
            }
        }
    }

    fn read_response_to(&self, request: ReadRequest, index: u64) -> Message {
        let mut response = Message::default();
        response.set_msg_type(MessageType::MsgReadIndexResp);
        (response.from, response.to) = (self.id.0, request.member.0);
        (response.term, response.index) = (self.raw.raft.term, index);
        response.set_entries(
            vec![Entry { data: Bytes::copy_from_slice(&request.context), ..Entry::default() }].into(),
        );
        response
    }
}
