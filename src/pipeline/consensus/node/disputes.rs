//! A leader whose log contradicts this member's. That happens only after some member was started with an old copy of
//! its data. Either side may have the majority. So this member first ignores that leader, and takes part in the
//! election of another one. It stops only if none is elected. A standby then keeps running, and reports the conflict.

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};

use super::{Error, Node};

/// The members have this many election timeouts to elect another leader.
pub(super) const DISPUTE_TIMEOUTS: usize = 10;

/// The leadership that this member ignores, and until when.
#[derive(Clone, Copy)]
pub(super) struct Dispute {
    leader: u64,
    term: u64,
    /// The first entry that differs.
    index: u64,
    /// The tick from which this member gives up.
    deadline: u64,
}

impl Node {
    /// Begins to ignore the sender of an append, whose entry `index` differs.
    pub(super) fn start_dispute(&mut self, append: &Message, index: u64) {
        let (leader, term) = (append.from, append.term);
        tracing::error!(
            leader = %format!("{leader:x}"),
            index,
            "the leader has a different history, so acknowledged writes are lost on one side: trying to elect \
             another leader"
        );
        let deadline = self.ticks + (DISPUTE_TIMEOUTS * self.election_ticks) as u64;
        self.dispute = Some(Dispute { leader, term, index, deadline });
        if self.raw.raft.leader_id == leader {
            self.raw.raft.become_follower(self.raw.raft.term, INVALID_ID);
            self.after_raft_call();
        }
    }

    /// Whether a message must be ignored: the disputed leader has sent it in the disputed term or before, or campaigns
    /// again. Its other messages of later terms count, because it may by then follow a new leader. A standby
    /// that has given up on its voters ignores them all.
    pub(super) fn is_disputed(&self, message: &Message) -> bool {
        let campaigns =
            matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let is_from_leader =
            |dispute: Dispute| dispute.leader == message.from && (campaigns || message.term <= dispute.term);
        self.dispute.is_some_and(is_from_leader) || self.standby_conflict().is_some()
    }

    /// # Errors
    /// `OtherHistory` if no other leader was elected in time.
    pub(super) fn check_dispute(&mut self) -> Result<(), Error> {
        let Some(Dispute { leader, index, .. }) =
            self.dispute.filter(|dispute| self.ticks >= dispute.deadline)
        else {
            return Ok(());
        };
        if !self.is_standby() {
            return Err(Error::OtherHistory { index, leader });
        }
        self.record_divergence(&format!("entry {index} differs from that of the leader, member {leader:x}"));
        Ok(())
    }

    /// Ends the dispute when another leadership has replaced the disputed one.
    pub(super) fn settle_dispute(&mut self) {
        let (term, leader) = (self.raw.raft.term, self.raw.raft.leader_id);
        self.dispute.take_if(|dispute| {
            leader != INVALID_ID && term >= dispute.term && (term, leader) != (dispute.term, dispute.leader)
        });
    }
}
