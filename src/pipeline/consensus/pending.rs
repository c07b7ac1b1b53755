//! Tracks the callers whose commands are proposed but not yet committed. Assigns the sequence numbers that match a
//! committed entry with its callers.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use prost::encoding::decode_varint;

use super::ConsensusError;
use super::proposal::Replies;
use crate::base::ids::{LogPosition, MemberId};
use crate::state::command::etcd;

/// The local callers that are waiting for their entries to be committed.
#[derive(Debug)]
pub(super) struct PendingProposals {
    member: MemberId,
    next_sequence: u64,
    /// Entries that this member appended as the leader, by index. An entry is lost if a different one is committed at
    /// its index.
    appended: BTreeMap<u64, Appended>,
    /// Entries that were forwarded to a leader, by sequence number.
    forwarded: BTreeMap<u64, Forwarded>,
}

#[derive(Debug)]
struct Appended {
    term: u64,
    sequence: u64,
    replies: Replies,
}

#[derive(Debug)]
struct Forwarded {
    term: u64,
    replies: Replies,
}

impl PendingProposals {
    /// Creates an empty table. `first_sequence` must differ on each restart, so that an entry from an earlier run
    /// matches no caller.
    pub fn new(member: MemberId, first_sequence: u64) -> Self {
        Self { member, next_sequence: first_sequence, appended: BTreeMap::new(), forwarded: BTreeMap::new() }
    }

    /// The sequence number for the next entry.
    pub fn next_sequence(&mut self) -> u64 {
        let sequence = self.next_sequence;
        self.next_sequence = sequence.wrapping_add(1);
        sequence
    }

    pub fn appended(&mut self, index: u64, term: u64, sequence: u64, replies: Replies) {
        // This member may have used the index in an earlier term, before another leader shortened its log.
        if let Some(replaced) = self.appended.insert(index, Appended { term, sequence, replies }) {
            replaced.replies.fail(&ConsensusError::LeaderChanged);
        }
    }

    pub fn forwarded(&mut self, term: u64, sequence: u64, replies: Replies) {
        self.forwarded.insert(sequence, Forwarded { term, replies });
    }

    /// Returns the callers of a committed entry. Callers whose entries are lost get an error.
    pub fn committed(&mut self, at: LogPosition, data: &Bytes) -> Replies {
        let sequence = sequence_of(self.member, data);
        let mut found = sequence.and_then(|sequence| self.forwarded.remove(&sequence)).map(|it| it.replies);
        // Entries are committed in order, so each locally appended entry up to this index is either the committed one
        // or was overwritten. A later entry from an older term is also lost. Fail it now, because an idle cluster might
        // never reach its index.
        while let Some(first) = self.appended.first_entry()
            && (*first.key() <= at.index.0 || first.get().term < at.term.0)
        {
            let (index, appended) = first.remove_entry();
            if index == at.index.0 && appended.term == at.term.0 && Some(appended.sequence) == sequence {
                found = Some(appended.replies);
            } else {
                appended.replies.fail(&ConsensusError::LeaderChanged);
            }
        }
        // Once an entry from a newer term is committed, fail the entries that were forwarded in older terms and are
        // still uncommitted.
        while let Some(first) = self.forwarded.first_entry()
            && first.get().term < at.term.0
        {
            first.remove().replies.fail(&ConsensusError::LeaderChanged);
        }
        found.unwrap_or_default()
    }

    /// Fails the callers of a forwarded entry that the leader did not accept.
    pub fn refused(&mut self, sequence: u64, error: &ConsensusError) {
        if let Some(forwarded) = self.forwarded.remove(&sequence) {
            forwarded.replies.fail(error);
        }
    }

    pub fn fail_all(&mut self, error: &ConsensusError) {
        for (_, appended) in std::mem::take(&mut self.appended) {
            appended.replies.fail(error);
        }
        for (_, forwarded) in std::mem::take(&mut self.forwarded) {
            forwarded.replies.fail(error);
        }
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.appended.is_empty() && self.forwarded.is_empty()
    }

    /// Forgets forwarded entries whose callers are all gone.
    pub fn forget_closed(&mut self) {
        self.forwarded.retain(|_, forwarded| !forwarded.replies.are_closed());
    }
}

/// Returns the sequence number that `member` gave to an entry, or `None` if another member proposed it. An encoded
/// batch starts with the proposer and the sequence number. An entry in etcd's format has only a request ID, which is
/// returned regardless of the proposer.
pub(super) fn sequence_of(member: MemberId, data: &Bytes) -> Option<u64> {
    if let Some(id) = etcd::request_id(data) {
        return Some(id);
    }
    let mut rest = data.as_ref();
    let mut field = |number: u8| {
        if !rest.has_remaining() || rest.get_u8() != number << 3 {
            return None;
        }
        decode_varint(&mut rest).ok()
    };
    let (proposer, sequence) = (field(1)?, field(2)?);
    (proposer == member.0).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::super::proposal::{Proposal, ProposalBatch};
    use super::*;
    use crate::base::ids::{LogIndex, Term};
    use crate::base::reply_queue::{Outbox, ReplyQueue};
    use crate::state::command::CommandResult;
    use crate::state::command::Outcome;

    type OutcomeReceiver = oneshot::Receiver<Result<Outcome, ConsensusError>>;

    fn entry(pending: &mut PendingProposals) -> (u64, Bytes, Replies, OutcomeReceiver) {
        let (reply, receiver) = oneshot::channel();
        let mut batch = ProposalBatch::default();
        let command = Bytes::new();
        batch.push(Proposal { command, allowed_when_full: false, reply, reply_queue: ReplyQueue::current() });
        let sequence = pending.next_sequence();
        let (data, replies) = batch.finish(MemberId(5), sequence);
        (sequence, data, replies, receiver)
    }

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    fn done() -> Vec<CommandResult> {
        vec![Ok(Outcome::LeaseCheckpoint)]
    }

    #[test]
    fn local_and_forwarded_proposals_get_their_outcome() {
        let mut pending = PendingProposals::new(MemberId(5), 300);
        let (sequence, local_data, replies, mut appended) = entry(&mut pending);
        pending.appended(7, 2, sequence, replies);
        let (sequence, forwarded_data, replies, mut forwarded) = entry(&mut pending);
        pending.forwarded(2, sequence, replies);
        pending.committed(at(7, 2), &local_data).respond(done(), &mut Outbox::default());
        pending.committed(at(8, 2), &forwarded_data).respond(done(), &mut Outbox::default());
        assert_eq!(appended.try_recv(), Ok(Ok(Outcome::LeaseCheckpoint)));
        assert_eq!(forwarded.try_recv(), Ok(Ok(Outcome::LeaseCheckpoint)));
    }

    #[test]
    fn proposals_lost_by_a_leader_change_fail() {
        let mut pending = PendingProposals::new(MemberId(5), 300);
        let (sequence, _, replies, mut appended) = entry(&mut pending);
        pending.appended(7, 2, sequence, replies);
        let (sequence, _, replies, mut forwarded) = entry(&mut pending);
        pending.forwarded(2, sequence, replies);
        pending.committed(at(6, 2), &Bytes::new());
        assert!(appended.try_recv().is_err() && forwarded.try_recv().is_err());
        pending.committed(at(7, 3), &Bytes::new());
        assert_eq!(appended.try_recv(), Ok(Err(ConsensusError::LeaderChanged)));
        assert_eq!(forwarded.try_recv(), Ok(Err(ConsensusError::LeaderChanged)));
    }

    #[test]
    fn a_proposal_replaced_by_an_empty_entry_fails() {
        let mut pending = PendingProposals::new(MemberId(5), 300);
        let (sequence, _, replies, mut appended) = entry(&mut pending);
        pending.appended(7, 2, sequence, replies);
        pending.committed(at(7, 2), &Bytes::new());
        assert_eq!(appended.try_recv(), Ok(Err(ConsensusError::LeaderChanged)));
    }

    #[test]
    fn a_proposal_beyond_the_log_of_a_new_leader_fails() {
        let mut pending = PendingProposals::new(MemberId(5), 300);
        let (sequence, _, replies, mut appended) = entry(&mut pending);
        pending.appended(9, 2, sequence, replies);
        pending.committed(at(7, 3), &Bytes::new());
        assert_eq!(appended.try_recv(), Ok(Err(ConsensusError::LeaderChanged)));
    }

    #[test]
    fn a_proposal_whose_index_is_used_again_fails() {
        let mut pending = PendingProposals::new(MemberId(5), 300);
        let (sequence, _, replies, mut old) = entry(&mut pending);
        pending.appended(7, 2, sequence, replies);
        let (sequence, data, replies, mut new) = entry(&mut pending);
        pending.appended(7, 4, sequence, replies);
        pending.committed(at(7, 4), &data).respond(done(), &mut Outbox::default());
        assert_eq!(old.try_recv(), Ok(Err(ConsensusError::LeaderChanged)));
        assert_eq!(new.try_recv(), Ok(Ok(Outcome::LeaseCheckpoint)));
    }
}
