//! The bookkeeping for linearizable reads. A *round* is one ReadIndex exchange, in which a majority confirms the
//! leader. A reader waits for a round that starts after its request, because an earlier round may have missed a write
//! that was acknowledged since. The reader is then *granted* the round's index, and waits until this member has applied
//! it.
//!
//! One round at a time serves all waiting readers. On the leader, it also serves the requests of peers, each of which
//! would otherwise cost a heartbeat to every member. If members are far apart, a reader would wait for the running
//! round and then for its own, so the next round may start as soon as the leader's running round is late. No round is
//! delayed to collect more readers, because the cores would idle and throughput would fall.
//!
//! This module numbers the rounds. Each number is used once, and becomes invalid when the leader or the term changes.

use bytes::{Buf, BufMut};
use tokio::sync::oneshot;

use super::ConsensusError;
use crate::base::ids::{LogIndex, MemberId};
use crate::base::reply_queue::{Outbox, ReplyQueue};

/// Identifies a ReadIndex round by the member ID, a number that differs on each restart, and the round number. Each is
/// a big-endian `u64`.
pub(super) type RoundContext = [u8; 24];

/// The reply channel of a reader that is waiting for a read barrier.
#[derive(Debug)]
pub struct ReadReply {
    pub reply: oneshot::Sender<Result<(), ConsensusError>>,
    /// The queue that delivers the reply on the reader's thread.
    pub reply_queue: ReplyQueue,
}

impl ReadReply {
    pub fn respond(self, result: Result<(), ConsensusError>, outbox: &mut Outbox) {
        let Self { reply, reply_queue } = self;
        outbox.push(&reply_queue, move || drop(reply.send(result)));
    }
}

/// A ReadIndex request that the leader has received from a peer.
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

/// Tracks the ReadIndex rounds, and the readers and peers that are waiting for them.
#[derive(Debug)]
pub(super) struct ReadRounds {
    member: MemberId,
    /// A number that differs on each restart, so that responses to an earlier run of this member are ignored.
    run_id: u64,
    next_round: u64,
    /// The first round that is still valid. Responses to earlier ones are ignored.
    valid_from: u64,
    in_flight: Option<Round>,
    /// The waiting readers and peers, each with the number of the first round that starts after its request.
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
    /// The ReadIndex round was sent to all of its recipients from the start.
    Full,
    /// The leader has contacted only a majority for this ReadIndex round so far.
    Partial,
    /// The majority that was contacted first took too long, so the leader has contacted all members.
    Late,
}

impl ReadRounds {
    pub fn new(member: MemberId, run_id: u64) -> Self {
        Self { member, run_id, next_round: 1, valid_from: 1, in_flight: None, waiting: Vec::new() }
    }

    pub fn add(&mut self, reader: ReadReply) {
        self.wait(Waiter::Reader(reader));
    }

    /// Adds a peer's ReadIndex request, which the next round serves.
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

    /// Checks whether a new round should start: a request is waiting, and either no round is running, or the running
    /// one is late and cannot serve that request.
    pub fn need_round(&self, now: u64, retry_ticks: u64) -> bool {
        let Some((first_round, _)) = self.waiting.last() else { return false };
        self.running(now, retry_ticks)
            .is_none_or(|round| round.state == RoundState::Late && round.number < *first_round)
    }

    /// Checks whether a running round prevents the next one from starting.
    pub fn has_round(&self, now: u64, retry_ticks: u64) -> bool {
        self.running(now, retry_ticks).is_some_and(|round| round.state != RoundState::Late)
    }

    /// Returns the round in flight, unless it started at least `retry_ticks` ticks ago and so has timed out.
    fn running(&self, now: u64, retry_ticks: u64) -> Option<Round> {
        self.in_flight.filter(|round| now < round.started_at + retry_ticks)
    }

    /// Starts a round, and returns the context for raft's ReadIndex request.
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

    /// Returns the number of the running round, if that round has not contacted all members yet.
    pub fn partial_round(&self) -> Option<u64> {
        self.in_flight.filter(|round| round.state == RoundState::Partial).map(|round| round.number)
    }

    /// Completes a confirmed round. Returns the local readers and the peer requests that it serves, or `None` if
    /// `context` does not identify a valid round of this process.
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

    /// Invalidates the running rounds after a change of leader or term. Local readers wait for the next round. Peer
    /// requests are dropped, because their senders repeat them to the new leader.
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
        // The second round times out and a third one starts. The response to the second still counts.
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
