//! Linearizable reads. A reader waits for a ReadIndex round that begins after its request, because an earlier round may
//! have missed a write that was acknowledged since. Then it waits until this member has applied the round's index.
//!
//! One round at a time serves all waiting readers. On the leader it also serves the requests of other members, each of
//! which would otherwise cost a heartbeat to all. If members are far apart, a reader would wait for the running round
//! and then for its own. So the next round may begin as soon as the leader's running one is late. No round is delayed
//! to collect more readers, because the cores would idle and throughput would fall.
//!
//! Owns the numbers of the rounds. Each is used once, and becomes invalid when the leader or the term changes.

use bytes::{Buf, BufMut};
use tokio::sync::oneshot;

use super::ConsensusError;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::reply_queue::{Outbox, ReplyQueue};

/// Identifies a round by the member's id, its incarnation and the round's number. Each is a big-endian `u64`.
pub(super) type RoundContext = [u8; 24];

/// A waiting reader.
#[derive(Debug)]
pub struct ReadReply {
    pub reply: oneshot::Sender<Result<(), ConsensusError>>,
    /// The way to the thread on which the reader waits.
    pub reply_queue: ReplyQueue,
}

impl ReadReply {
    pub fn answer(self, result: Result<(), ConsensusError>, outbox: &mut Outbox) {
        let Self { reply, reply_queue } = self;
        outbox.push(&reply_queue, move || drop(reply.send(result)));
    }
}

/// A ReadIndex request of another member, at the leader.
#[derive(Debug)]
pub(super) struct ReadRequest {
    pub member: MemberId,
    pub context: RoundContext,
}

#[derive(Debug)]
enum Waiter {
    Reader(ReadReply),
    Member(ReadRequest),
}

/// Readers that may read as soon as this member has applied everything through `index`.
#[derive(Debug)]
pub struct GrantedReads {
    pub index: LogIndex,
    pub readers: Vec<ReadReply>,
}

/// The waiting readers and the rounds.
#[derive(Debug)]
pub(super) struct ReadRounds {
    member: MemberId,
    /// Unique for this start of the member. Responses to an earlier start are ignored.
    run_id: u64,
    next_round: u64,
    /// The first round that is still valid. Responses to earlier ones are ignored.
    valid_from: u64,
    in_flight: Option<Round>,
    /// Each with the number of the first round that begins after its request.
    waiting: Vec<(u64, Waiter)>,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    number: u64,
    started_at: u64,
    state: RoundState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoundState {
    /// Nobody is left to ask.
    Full,
    /// The leader has not asked all members yet.
    Partial,
    /// The first members took too long, so the leader has asked all.
    Late,
}

impl ReadRounds {
    pub fn new(member: MemberId, run_id: u64) -> Self {
        Self { member, run_id, next_round: 1, valid_from: 1, in_flight: None, waiting: Vec::new() }
    }

    pub fn add(&mut self, reader: ReadReply) {
        self.wait(Waiter::Reader(reader));
    }

    /// Adds the request of another member.
    pub fn add_request(&mut self, request: ReadRequest) {
        self.wait(Waiter::Member(request));
    }

    fn wait(&mut self, waiter: Waiter) {
        let has_started = self.in_flight.is_some_and(|round| round.number >= self.next_round);
        assert!(!has_started, "a reader would join a round that has begun");
        self.waiting.push((self.next_round, waiter));
    }

    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a reader waits that no running round serves, and a new round may begin.
    pub fn need_round(&self, now: u64, retry_ticks: u64) -> bool {
        let Some((first_round, _)) = self.waiting.last() else { return false };
        self.running(now, retry_ticks)
            .is_none_or(|round| round.state == RoundState::Late && round.number < *first_round)
    }

    /// Whether a running round delays the next one.
    pub fn has_round(&self, now: u64, retry_ticks: u64) -> bool {
        self.running(now, retry_ticks).is_some_and(|round| round.state != RoundState::Late)
    }

    /// The newest round, unless it began `retry_ticks` ticks ago or earlier.
    fn running(&self, now: u64, retry_ticks: u64) -> Option<Round> {
        self.in_flight.filter(|round| now < round.started_at + retry_ticks)
    }

    /// Begins a round. Returns the context for raft's request.
    pub fn start_round(&mut self, now: u64) -> RoundContext {
        let number = self.next_round;
        self.next_round += 1;
        self.in_flight = Some(Round { number, started_at: now, state: RoundState::Full });
        let mut context = RoundContext::default();
        let mut rest = &mut context[..];
        rest.put_u64(self.member.0);
        rest.put_u64(self.run_id);
        rest.put_u64(number);
        context
    }

    pub fn set_partial(&mut self) {
        self.in_flight.iter_mut().for_each(|round| round.state = RoundState::Partial);
    }

    pub fn set_late(&mut self) {
        self.in_flight.iter_mut().for_each(|round| round.state = RoundState::Late);
    }

    /// The number of the running round, if it has not asked all members yet.
    pub fn partial_round(&self) -> Option<u64> {
        self.in_flight.filter(|round| round.state == RoundState::Partial).map(|round| round.number)
    }

    /// Handles a confirmed round. Returns the readers that it grants, and the requests of other members that it
    /// answers. `None` if the round is not valid here.
    pub fn complete_round(
        &mut self,
        mut context: &[u8],
        index: LogIndex,
    ) -> Option<(GrantedReads, Vec<ReadRequest>)> {
        let is_local = context.len() == size_of::<RoundContext>()
            && context.get_u64() == self.member.0
            && context.get_u64() == self.run_id;
        if !is_local {
            return None;
        }
        let number = context.get_u64();
        if number < self.valid_from || number >= self.next_round {
            return None;
        }
        if self.in_flight.is_some_and(|round| round.number <= number) {
            self.in_flight = None;
        }
        let (mut readers, mut members) = (Vec::new(), Vec::new());
        for (_, waiter) in self.waiting.extract_if(.., |(first_round, _)| *first_round <= number) {
            match waiter {
                Waiter::Reader(reader) => readers.push(reader),
                Waiter::Member(request) => members.push(request),
            }
        }
        Some((GrantedReads { index, readers }, members))
    }

    /// The leader or the term has changed. Running rounds become invalid, and their readers wait for the next one.
    /// Other members repeat their requests to the new leader.
    pub fn drop_rounds(&mut self) {
        self.valid_from = self.next_round;
        self.in_flight = None;
        self.waiting.retain(|(_, waiter)| matches!(waiter, Waiter::Reader(_)));
    }

    /// Forgets readers that no longer wait.
    pub fn forget_closed(&mut self) {
        self.waiting.retain(|(_, waiter)| match waiter {
            Waiter::Reader(reader) => !reader.reply.is_closed(),
            Waiter::Member(_) => true,
        });
    }

    /// Forgets all requests, and returns the readers of this member.
    pub fn take_all(&mut self) -> Vec<ReadReply> {
        let readers = self.waiting.drain(..).filter_map(|(_, waiter)| match waiter {
            Waiter::Reader(reader) => Some(reader),
            Waiter::Member(_) => None,
        });
        readers.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader() -> (ReadReply, oneshot::Receiver<Result<(), ConsensusError>>) {
        let (reply, receiver) = oneshot::channel();
        (ReadReply { reply, reply_queue: ReplyQueue::current() }, receiver)
    }

    fn readers(completed: Option<(GrantedReads, Vec<ReadRequest>)>) -> Option<usize> {
        completed.map(|(granted, _)| granted.readers.len())
    }

    #[test]
    fn a_late_round_does_not_delay_new_readers() {
        let mut reads = ReadRounds::new(MemberId(1), 9);
        reads.add(reader().0);
        let first = reads.start_round(0);
        reads.set_late();
        assert!(!reads.has_round(0, 5) && !reads.need_round(0, 5));
        reads.add(reader().0);
        assert!(reads.need_round(0, 5));
        let second = reads.start_round(0);
        assert_eq!(readers(reads.complete_round(&first, LogIndex(7))), Some(1));
        assert!(reads.has_round(0, 5));
        assert_eq!(readers(reads.complete_round(&second, LogIndex(7))), Some(1));
    }

    #[test]
    fn a_round_serves_only_earlier_requests() {
        let mut reads = ReadRounds::new(MemberId(1), 9);
        reads.add(reader().0);
        assert!(reads.need_round(0, 5));
        let first = reads.start_round(0);
        assert!(!reads.need_round(4, 5));
        reads.add(reader().0);
        let (granted, _) = reads.complete_round(&first, LogIndex(7)).expect("valid round");
        assert_eq!((granted.index, granted.readers.len(), reads.len()), (LogIndex(7), 1, 1));
        assert!(reads.need_round(4, 5));
        let second = reads.start_round(4);
        // The second round is late and a third one begins. The response to the second one still counts.
        assert!(reads.need_round(9, 5));
        let third = reads.start_round(9);
        assert_eq!(readers(reads.complete_round(&second, LogIndex(8))), Some(1));
        assert_eq!(readers(reads.complete_round(&third, LogIndex(8))), Some(0));
    }

    #[test]
    fn responses_from_before_a_leader_change_are_ignored() {
        let mut reads = ReadRounds::new(MemberId(1), 9);
        reads.add(reader().0);
        let old = reads.start_round(0);
        reads.drop_rounds();
        assert!(reads.complete_round(&old, LogIndex(7)).is_none());
        assert!(reads.need_round(0, 5));
        let new = reads.start_round(0);
        let mut other = ReadRounds::new(MemberId(1), 10);
        other.add(reader().0);
        assert!(other.complete_round(&new, LogIndex(7)).is_none());
        assert_eq!(readers(reads.complete_round(&new, LogIndex(7))), Some(1));
        assert!(reads.complete_round(b"garbage", LogIndex(7)).is_none());
    }

    #[test]
    fn a_round_serves_earlier_requests_of_peers() {
        let request = |member, context| ReadRequest { member: MemberId(member), context: [context; 24] };
        let mut reads = ReadRounds::new(MemberId(1), 9);
        reads.add_request(request(2, 20));
        assert!(reads.need_round(0, 5));
        let first = reads.start_round(0);
        reads.add_request(request(3, 30));
        let (_, members) = reads.complete_round(&first, LogIndex(7)).expect("valid round");
        let [served] = members.as_slice() else { panic!("not one request: {members:?}") };
        assert_eq!((served.member, served.context), (MemberId(2), [20; 24]));
        assert!(reads.need_round(0, 5));
        let second = reads.start_round(0);
        reads.drop_rounds();
        assert!(reads.complete_round(&second, LogIndex(7)).is_none());
        assert!(!reads.need_round(0, 5), "other members ask the new leader");
    }
}
