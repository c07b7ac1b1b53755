//! Simulated clients that write and read keys. Each response is checked against everything that any member had applied
//! before the request was sent, because a reply, a read or a watch event may already have exposed that state to a
//! client.

use std::hash::Hash;

use bytes::Bytes;
use rand::RngExt;
use tokio::sync::oneshot::error::TryRecvError;

use super::super::process::{ProposalCall, ReadCall};
use super::tokens::as_root;
use super::{KEYS, REQUEST_TIMEOUT, Simulation, TICK, index_of};
use crate::pipeline::consensus::ConsensusError;
use crate::state::command::{Command, Kind, Outcome, Rejection};
use crate::wire::etcdserverpb as pb;

/// A call whose response a simulated client is waiting for.
pub(super) enum PendingCall {
    Put {
        key: usize,
        value: u64,
        call: ProposalCall,
    },
    Read {
        key: usize,
        barrier: ReadCall,
    },
    Grant {
        id: i64,
        call: ProposalCall,
    },
    Change {
        call: ProposalCall,
    },
    /// Any other proposal. `rejections` lists the errors with which `apply` may reject it.
    Other {
        call: ProposalCall,
        rejections: &'static [Rejection],
    },
}

impl PendingCall {
    /// Returns whether `error` is an acceptable result for this kind of request.
    fn can_fail_with(&self, error: &ConsensusError) -> bool {
        let rejections: &[Rejection] = match self {
            Self::Change { .. } => CHANGE_REJECTIONS,
            Self::Other { rejections, .. } => rejections,
            // `apply` never rejects these: a put has no lease, and a grant uses a new lease ID. A read does not fail
            // either, but waits for the next leader.
            Self::Put { .. } | Self::Grant { .. } | Self::Read { .. } => &[],
        };
        match error {
            ConsensusError::Rejected(rejection) => rejections.contains(rejection),
            // Only membership changes must be sent to the leader. Followers forward all other requests.
            ConsensusError::NotLeader => matches!(self, Self::Change { .. }),
            // `NoSpace` occurs if a disk is full, or if the machine stopped while the WAL was reserving space.
            ConsensusError::LeaderChanged | ConsensusError::TooManyRequests | ConsensusError::NoSpace => {
                !matches!(self, Self::Read { .. })
            }
            _ => false,
        }
    }
}

pub(super) struct PendingRequest {
    pub sent_at: u64,
    pub machine: usize,
    /// The highest revision that any member had applied when the request was sent.
    pub visible_revision: i64,
    /// The highest acknowledged revision of the request's key when the request was sent.
    pub key_revision: i64,
    pub pending: PendingCall,
}

/// The errors with which `apply` may reject a random membership change.
const CHANGE_REJECTIONS: &[Rejection] = &[
    Rejection::MemberNotFound,
    Rejection::MemberExists,
    Rejection::PeerUrlsExist,
    Rejection::MemberNotLearner,
    Rejection::TooManyLearners,
    Rejection::LastVoter,
];

pub(super) fn put(key: String, value: String, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), lease, ..pb::PutRequest::default() }
}

impl Simulation {
    pub(super) fn generate_load(&mut self) {
        if self.is_quiet {
            if self.now.is_multiple_of(5 * TICK) {
                // Keep writing to the stores without load, because a member can receive another snapshot only after it
                // has persisted the previous one.
                (0..self.machines.len()).for_each(|index| self.persist(index));
            }
            return;
        }
        if !self.random.random_ratio(1, 6) {
            return;
        }
        let index = self.random_machine();
        match self.random.random_range(0..22) {
            0..=5 => self.put(index),
            6..=9 => self.read(index),
            10..=12 => self.persist(index),
            13 | 14 => self.change_other_keys(index),
            15 => self.compact(index),
            16 => self.grant(index),
            17 => self.attach_key(index),
            18 => self.revoke(index),
            _ => self.renew(index),
        }
        self.run_machine(index);
    }

    /// Sends a request to machine `index` if it is running, and records what the response will be checked against. The
    /// machine may be a learner, because learners also receive writes through the v2 API.
    pub(super) fn send_request(
        &mut self,
        index: usize,
        key: usize,
        send: impl FnOnce(&mut super::Process) -> PendingCall,
    ) {
        let (visible_revision, key_revision, sent_at) =
            (self.committed.naive.revision(), self.key_revisions[key], self.now);
        if let Some(process) = self.running_process(index) {
            let pending = send(process);
            self.requests.push(PendingRequest {
                sent_at,
                machine: index,
                visible_revision,
                key_revision,
                pending,
            });
        }
    }

    fn put(&mut self, index: usize) {
        let key = self.random.random_range(0..KEYS);
        self.puts += 1;
        let value = self.puts;
        let command = as_root(Kind::Put(put(format!("key-{key}"), value.to_string(), 0)));
        self.send_request(index, key, |process| PendingCall::Put {
            key,
            value,
            call: process.propose(&command),
        });
    }

    pub(super) fn read(&mut self, index: usize) {
        let key = self.random.random_range(0..KEYS);
        self.send_request(index, key, |process| PendingCall::Read { key, barrier: process.read() });
    }

    pub(super) fn propose(&mut self, index: usize, kind: Kind, rejections: &'static [Rejection]) {
        self.propose_command(index, &as_root(kind), rejections);
    }

    pub(super) fn propose_command(
        &mut self,
        index: usize,
        command: &Command,
        rejections: &'static [Rejection],
    ) {
        self.send_request(index, 0, |process| PendingCall::Other {
            call: process.propose(command),
            rejections,
        });
    }

    /// Writes or deletes several keys in one revision.
    fn change_other_keys(&mut self, index: usize) {
        use pb::request_op::Request;
        let range = || pb::DeleteRangeRequest {
            key: Bytes::from_static(b"other-"),
            range_end: Bytes::from_static(b"other."),
            ..pb::DeleteRangeRequest::default()
        };
        if self.random.random_ratio(1, 3) {
            return self.propose(index, Kind::DeleteRange(range()), &[]);
        }
        let value = self.puts.to_string();
        let ops = (0..self.random.random_range(1..4)).map(|key| {
            let put = Request::RequestPut(put(format!("other-{key}"), value.clone(), 0));
            pb::RequestOp { request: Some(put) }
        });
        let success = ops.collect();
        self.propose(index, Kind::Txn(pb::TxnRequest { success, ..pb::TxnRequest::default() }), &[]);
    }

    /// Requests a compaction at a random revision, which may already be compacted or be in the future.
    fn compact(&mut self, index: usize) {
        let newest = self.committed.naive.revision();
        let revision = newest - self.random.random_range(-1..30);
        if revision > 0 {
            let request = pb::CompactionRequest { revision, ..pb::CompactionRequest::default() };
            let rejections = &[Rejection::Compacted, Rejection::FutureRevision];
            self.propose(index, Kind::Compact(request), rejections);
        }
    }

    /// Sends a put to a random voter, unless another request is still pending.
    pub(super) fn send_single_write(&mut self) {
        if !self.requests.is_empty() {
            return;
        }
        let voters = self.committed.voters();
        let index = index_of(voters[self.random.random_range(0..voters.len())]);
        self.put(index);
        self.run_machine(index);
    }

    /// Checks the responses that have arrived, and drops the requests that have timed out.
    pub(super) fn check_responses(&mut self) {
        for mut request in std::mem::take(&mut self.requests) {
            if self.now - request.sent_at > REQUEST_TIMEOUT {
                self.coverage.count("unknown");
                continue;
            }
            let (PendingCall::Put { call, .. }
            | PendingCall::Grant { call, .. }
            | PendingCall::Change { call }
            | PendingCall::Other { call, .. }) = &mut request.pending
            else {
                self.check_read_response(request);
                continue;
            };
            match call.try_recv() {
                Ok(Ok(outcome)) => self.acknowledge(&request, outcome),
                Ok(Err(error)) => self.check_error(&request, &error),
                Err(TryRecvError::Empty) => self.requests.push(request),
                Err(TryRecvError::Closed) => self.coverage.count("unknown"),
            }
        }
    }

    fn check_error(&mut self, request: &PendingRequest, error: &ConsensusError) {
        assert!(request.pending.can_fail_with(error), "seed {}: unexpected error {error:?}", self.seed);
        if let PendingCall::Put { value, .. } = request.pending
            && error.is_refusal()
        {
            self.coverage.count("refused");
            self.decide_put(value);
        }
        let is_certain = matches!(error, ConsensusError::Rejected(_));
        self.coverage.count(if is_certain { "rejected" } else { "unknown" });
    }

    /// Checks that a put was neither applied nor refused before. Called when the first member applies `command`.
    pub(super) fn check_put(&mut self, command: &Command) {
        if let Some(Kind::Put(put)) = &command.kind
            && put.key.starts_with(b"key-")
        {
            self.decide_put(String::from_utf8_lossy(&put.value).parse().expect("the value is a number"));
        }
    }

    fn decide_put(&mut self, value: u64) {
        let is_first = self.decided_puts.insert(value);
        assert!(is_first, "seed {}: put {value} is applied twice, or both applied and refused", self.seed);
    }

    fn acknowledge(&mut self, request: &PendingRequest, outcome: Outcome) {
        let header = match outcome {
            Outcome::Put(response) => response.header,
            Outcome::DeleteRange(response) => response.header,
            Outcome::Txn(response) => response.header,
            Outcome::Compact(response) => response.header,
            Outcome::LeaseGrant(response) => response.header,
            Outcome::LeaseRevoke(response) => response.header,
            Outcome::Members(_) => return self.coverage.count("member change"),
            Outcome::Auth => return,
            other => panic!("unexpected outcome {other:?}"),
        };
        let (seed, revision) = (self.seed, header.expect("each response has a header").revision);
        (self.now, revision).hash(&mut self.trace);
        let min_revision = match request.pending {
            PendingCall::Put { .. } => request.visible_revision + 1,
            _ => request.visible_revision,
        };
        assert!(
            revision >= min_revision,
            "seed {seed}: revision {revision} after the visible {}",
            request.visible_revision
        );
        match &request.pending {
            PendingCall::Put { key, .. } => {
                self.coverage.count("write");
                assert!(self.revisions.insert(revision), "seed {seed}: two writes have revision {revision}");
                self.key_revisions[*key] = self.key_revisions[*key].max(revision);
            }
            PendingCall::Grant { id, .. } => self.record_grant(*id, request.sent_at),
            _ => self.coverage.count("other write"),
        }
    }

    fn check_read_response(&mut self, mut request: PendingRequest) {
        let PendingCall::Read { key, barrier } = &mut request.pending else {
            panic!("only reads have no outcome");
        };
        match barrier.try_recv() {
            Ok(Ok(())) => {
                let key = *key;
                self.check_read(&request, key);
            }
            Ok(Err(error)) => self.check_error(&request, &error),
            Err(TryRecvError::Empty) => self.requests.push(request),
            Err(TryRecvError::Closed) => {}
        }
    }
}

/// Guards against a bug in the simulation itself: accepting an error for every request because one kind of request can
/// fail with it.
#[test]
fn each_request_has_its_own_possible_errors() {
    use std::future::pending;

    use super::super::process::Call;
    let put = PendingCall::Put { key: 0, value: 0, call: Call::new(pending()) };
    let read = PendingCall::Read { key: 0, barrier: Call::new(pending()) };
    let change = PendingCall::Change { call: Call::new(pending()) };
    let compaction = PendingCall::Other { call: Call::new(pending()), rejections: &[Rejection::Compacted] };
    let can_fail = |error: ConsensusError| {
        [&put, &read, &change, &compaction].map(|pending_call| pending_call.can_fail_with(&error))
    };
    assert_eq!(can_fail(ConsensusError::LeaderChanged), [true, false, true, true]);
    assert_eq!(can_fail(ConsensusError::NotLeader), [false, false, true, false]);
    assert_eq!(can_fail(ConsensusError::Rejected(Rejection::Compacted)), [false, false, false, true]);
    assert_eq!(can_fail(ConsensusError::Rejected(Rejection::LastVoter)), [false, false, true, false]);
    assert_eq!(can_fail(ConsensusError::Rejected(Rejection::Corrupt)), [false; 4]);
    assert_eq!(can_fail(ConsensusError::Timeout), [false; 4]);
}
