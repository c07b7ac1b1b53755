//! Runs ReadIndex rounds, in which a majority confirms the leader. Each round serves this member's readers and, on the
//! leader, the ReadIndex requests of its peers.

use bytes::Bytes;
use raft::INVALID_ID;
use raft::eraftpb::{Entry, Message, MessageType};

use super::super::ConsensusError;
use super::super::extensions::ReaderTerm;
use super::super::read_index::{GrantedReads, ReadReply, ReadRequest, RoundContext};
use super::{MAX_QUEUED, Node};
use crate::base::ids::{LogIndex, MemberId};

/// The ticks without a response after which a new ReadIndex round starts. With a heartbeat interval of 100 ms, this
/// matches etcd's retry interval.
const READ_RETRY_TICKS: u64 = 5;

impl Node {
    /// Adds a reader that waits for the next ReadIndex round.
    pub fn read(&mut self, reader: ReadReply) {
        if self.reads.len() < MAX_QUEUED {
            self.reads.add(reader);
        } else {
            drop(reader.reply.send(Err(ConsensusError::TooManyRequests)));
        }
    }

    /// Checks whether a ReadIndex round is running, in which case new readers wait for the next one.
    pub fn has_round(&self) -> bool {
        self.reads.has_round(self.ticks, READ_RETRY_TICKS)
    }

    /// Handles a peer's ReadIndex request on the leader. If the request is dropped, the peer repeats it.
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

    /// Checks whether the leader can respond to a ReadIndex request without a round of heartbeats. If the sender was in
    /// the leader's current term when it sent the request, and the two form a quorum, no newer leader existed when the
    /// readers arrived. Any two of three voters form a quorum.
    fn is_quorum_with_sender(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        let mut both = std::collections::HashSet::default();
        both.extend([self.id.0, message.from]);
        ReaderTerm::of(message).0 == self.term()
            && raft.commit_to_current_term()
            && raft.prs().has_quorum(&both)
    }

    /// Starts a ReadIndex round for the waiting readers, if there is a leader that can serve it.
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
            // Attach this member's term. If it is the leader's term and the two form a quorum, the leader can respond
            // without a round of heartbeats.
            let term = ReaderTerm(self.term());
            if let Some(request) = self.raw.raft.msgs.last_mut()
                && request.get_msg_type() == MessageType::MsgReadIndex
            {
                term.add_to(request);
            }
            // A sole voter has already confirmed the round.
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

    /// Drops all of a ReadIndex round's heartbeats except those that the leader needs for a quorum. Keeps those to the
    /// most recently active voters, which respond soonest and have other messages leaving in the same batch. The loop
    /// calls `ask_all` if their responses are late.
    fn limit_round_to_quorum(&mut self, context: &RoundContext) {
        let raft = &mut self.raw.raft;
        let mut contacted = std::collections::HashSet::default();
        contacted.insert(self.id.0);
        let mut recent_voters = self.recent_voters.iter().rev();
        while !raft.prs().has_quorum(&contacted) {
            // If too few voters have sent a message yet, keep all heartbeats.
            let Some(member) = recent_voters.next() else { return };
            contacted.insert(*member);
        }
        let before = raft.msgs.len();
        raft.msgs.retain(|message| message.context != context[..] || contacted.contains(&message.to));
        if raft.msgs.len() < before {
            self.reads.set_partial();
        }
    }

    /// Returns the number of the leader's running ReadIndex round, if that round has not contacted all members yet.
    pub fn partial_round(&self) -> Option<u64> {
        self.reads.partial_round()
    }

    /// Sends the running ReadIndex round to all members, and marks it as late, so that new readers need not wait for it
    /// to end.
    pub fn ask_all(&mut self) {
        if self.is_leader() {
            self.raw.raft.bcast_heartbeat();
        }
        self.reads.set_late();
    }

    /// Removes and returns the readers whose ReadIndex round is complete. The loop calls this before it sends messages,
    /// so that the next round's request leaves in the same batch.
    pub fn take_granted(&mut self) -> Vec<GrantedReads> {
        std::mem::take(&mut self.granted)
    }

    pub fn has_granted(&self) -> bool {
        !self.granted.is_empty()
    }

    /// Completes the ReadIndex rounds that raft has confirmed: grants the read index to local readers, and responds to
    /// the peers that waited for those rounds.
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
