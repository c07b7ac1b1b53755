//! Simulates one machine across several restarts, and tracks its disks, its unacknowledged commands and the lease times
//! promised to clients.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rand::RngExt;

use crate::base::ids::Term;
use crate::pipeline::consensus::ConsensusError;
use crate::state::command::{Kind, Outcome};
use crate::storage::disk::Fault;
use crate::tests::coverage::Coverage;
use crate::tests::model::checks::HeldSnapshot;
use crate::tests::model::naive::NaiveModel;
use crate::tests::model::operations::OpGenerator;
use crate::tests::model::sim::member::{Disks, Member, ProposalResult, Stopped};
use crate::tests::model::sim::promises::{Promise, Promises, RenewalResult};
use crate::tests::model::sim::subscriber::{Subscriber, random_create};
use crate::wire::etcdserverpb as pb;

const STEPS: usize = 60;

/// A command that has no response yet, with the lease promise that its response will give the client, if it is part of
/// a renewal.
struct PendingCommand {
    command: Kind,
    promise: Option<Promise>,
}

/// A fault to inject at a numbered WAL or store call. `WalAtStartup` counts the calls from the beginning of startup,
/// and the other variants from its end.
#[derive(Clone, Copy)]
pub enum PlannedFault {
    WalAtStartup(u64, Fault),
    Wal(u64, Fault),
    Store(u64, Fault),
    None,
}

pub struct Simulation {
    disks: Disks,
    naive: NaiveModel,
    ops: OpGenerator,
    now: Instant,
    /// The last term in which the member was the leader.
    term: Term,
    pending: VecDeque<PendingCommand>,
    promises: Promises,
    subscriber: Subscriber,
    pub coverage: Coverage,
}

impl Simulation {
    pub fn new(seed: u64) -> Self {
        Self {
            disks: Disks::default(),
            naive: NaiveModel::default(),
            ops: OpGenerator::new(seed, false),
            now: Instant::now(),
            term: Term(0),
            pending: VecDeque::new(),
            promises: Promises::default(),
            subscriber: Subscriber::default(),
            coverage: Coverage::default(),
        }
    }

    /// Returns a fault for a random WAL or store call. In most cases, the fault stops the machine.
    pub fn random_fault(&mut self) -> PlannedFault {
        let random = &mut self.ops.random;
        let fault = match random.random_range(0..10) {
            0 => Fault::Io,
            1 | 2 => Fault::Full,
            _ => Fault::Stop,
        };
        match random.random_range(0..12) {
            0 | 1 => PlannedFault::WalAtStartup(random.random_range(0..8), fault),
            2..=7 => PlannedFault::Wal(random.random_range(0..150), fault),
            8..=10 => PlannedFault::Store(random.random_range(0..40), fault),
            _ => PlannedFault::None,
        }
    }

    /// Returns the numbers of WAL disk calls and store calls so far.
    pub fn calls(&self) -> (u64, u64) {
        (self.disks.wal.calls(), self.disks.store.calls())
    }

    /// Starts the member, runs random operations until a fault, a power failure or a clean shutdown stops it, and then
    /// checks its recovery.
    pub fn run_member(&mut self, planned: PlannedFault) {
        if let PlannedFault::WalAtStartup(call, fault) = planned {
            self.disks.wal.fail_at(call, fault);
        }
        match Member::start(&self.disks) {
            Ok(mut member) => {
                self.check_startup(&mut member);
                match planned {
                    PlannedFault::Wal(call, fault) => self.disks.wal.fail_at(call, fault),
                    PlannedFault::Store(call, fault) => self.disks.store.fail_at(call, fault),
                    PlannedFault::WalAtStartup(..) | PlannedFault::None => {}
                }
                let worked = self.work(&mut member);
                let is_clean = self.ops.random.random_ratio(1, 3);
                if worked.is_ok() && is_clean && member.stop().is_ok() {
                    self.coverage.count("clean stop");
                }
                member.run_hub(self.now);
            }
            Err(error) => {
                assert!(self.failed_call().is_some(), "no start without a fault: {error}")
            }
        }
        self.crash();
    }

    fn failed_call(&self) -> Option<String> {
        let in_wal = self.disks.wal.failed_call().map(|(call, name)| match name.rsplit_once('.') {
            Some((_, kind)) => format!("log: {call} .{kind}"),
            None => format!("log: {call}"),
        });
        in_wal.or_else(|| self.disks.store.failed_call().map(|call| format!("store: {call}")))
    }

    /// Simulates a power failure and a restart, and checks the recovered state. The WAL may have kept any prefix of the
    /// unacknowledged commands.
    fn crash(&mut self) {
        self.coverage.count(self.failed_call().as_deref().unwrap_or("crash"));
        let random = &mut self.ops.random;
        let is_process_restart = matches!(self.disks.wal.failed_call(), Some(("sync", _))) && random.random();
        if is_process_restart {
            // Restart only the process. The page cache still shows the writes that the failed fsync did not make
            // durable.
            self.disks.wal.restart();
            self.coverage.count("restart");
        } else {
            self.disks.wal.crash(random.random());
        }
        self.disks.store.crash(random.random());
        self.now += Duration::from_millis(random.random_range(0..3000));
        let member =
            Member::start(&self.disks).unwrap_or_else(|error| panic!("no start after the crash: {error}"));
        self.check_new_term(&member);
        let mut candidate = self.naive.clone();
        let unacknowledged: Vec<_> = self.pending.drain(..).collect();
        for kept in 0..=unacknowledged.len() {
            if member.matches(&candidate, self.now) {
                self.coverage.count_many("unanswered kept", kept as u64);
                self.coverage.count_many("unanswered lost", (unacknowledged.len() - kept) as u64);
                self.naive = candidate;
                for pending in &unacknowledged[..kept] {
                    if let Kind::LeaseRevoke(request) = &pending.command {
                        self.promises.remove(request.id);
                    }
                }
                // The watch responses that the member sent before the crash must still match the recovered state.
                self.subscriber.read(&self.naive, usize::MAX);
                return self.promises.check(&self.naive, &member.leases, self.now);
            }
            if let Some(next) = unacknowledged.get(kept) {
                // Ignore a rejection, because a rejected command changes neither the model nor the member.
                drop(candidate.apply(&next.command));
            }
        }
        panic!("the state after the crash matches no prefix that has every acknowledged command");
    }

    /// Checks that a restarted member leads in a new term. The term and vote must be durable before they are used, or
    /// the member could lead twice in one term.
    fn check_new_term(&mut self, member: &Member) {
        assert!(member.term() > self.term, "the member leads again in term {}", member.term());
        self.term = member.term();
    }

    fn check_startup(&mut self, member: &mut Member) {
        self.check_new_term(member);
        assert!(member.matches(&self.naive, self.now), "the state after the start differs from the model");
        self.check(member);
        let (naive, ops) = (&self.naive, &mut self.ops);
        self.subscriber.resume(&member.watches, naive, |id| random_create(naive, ops, id));
    }

    /// Compares each kind of read with the naive model, and checks that each lease has at least the time left that its
    /// client was promised.
    fn check(&mut self, member: &Member) {
        let held = HeldSnapshot::new(&member.reader, &self.naive);
        held.check(&self.naive, &mut self.ops);
        if let Some(mut stream) = held.stream(&self.naive, &mut self.ops) {
            while stream.read(&self.naive, &mut self.ops) {}
        }
        self.promises.check(&self.naive, &member.leases, self.now);
    }

    /// Runs `STEPS` random operations, or fewer if a fault stops the machine.
    fn work(&mut self, member: &mut Member) -> Result<(), Stopped> {
        for _ in 0..STEPS {
            match self.ops.random.random_range(0..16) {
                0..=4 => self.propose_random(member),
                5 | 6 => member.persist(self.ops.random.random_range(1..4))?,
                7 => member.compact_slice()?,
                8 => member.truncate_log()?,
                9 => self.renew_random_lease(member),
                10 => {
                    let due = self.promises.due(&member.leases, self.now);
                    self.coverage.count_many("lease expired", due.len() as u64);
                    due.into_iter().for_each(|revoke| self.propose(member, revoke, None));
                }
                11 => {
                    let leases = member.leases.clone();
                    Promises::checkpoint(&leases, self.now, |command| self.propose(member, command, None));
                }
                12 => self.now += Duration::from_millis(self.ops.random.random_range(0..20_000)),
                13 => member.defragment()?,
                14 => self.subscriber.request_progress(),
                _ => {}
            }
            self.check_responses(member)?;
            if self.ops.random.random() {
                member.run_hub(self.now);
                self.subscriber.read(&self.naive, self.ops.random.random_range(0..10));
            }
            if self.ops.random.random_ratio(1, 10) {
                self.check(member);
            }
        }
        let mut idle_rounds = 0;
        while idle_rounds < 10 {
            member.run_hub(self.now);
            idle_rounds =
                if self.subscriber.read(&self.naive, usize::MAX) == 0 { idle_rounds + 1 } else { 0 };
        }
        self.subscriber.check_complete(&self.naive);
        Ok(())
    }

    fn propose(&mut self, member: &mut Member, command: Kind, promise: Option<Promise>) {
        member.propose(std::slice::from_ref(&command));
        self.pending.push_back(PendingCommand { command, promise });
    }

    /// Proposes a few random commands in one entry. Leaves out lease checkpoints, because only the expiry job may
    /// propose them.
    fn propose_random(&mut self, member: &mut Member) {
        let mut commands = Vec::new();
        for _ in 0..self.ops.random.random_range(1..4) {
            match self.ops.command(&self.naive) {
                Kind::LeaseCheckpoint(_) => {}
                Kind::LeaseGrant(request) => {
                    let ttl = [2, 5, 60, 600, 9_000_000_001][self.ops.random.random_range(0..5)];
                    commands.push(Kind::LeaseGrant(pb::LeaseGrantRequest { ttl, ..request }));
                }
                command => commands.push(command),
            }
        }
        self.coverage.count_many("command", commands.len() as u64);
        member.propose(&commands);
        self.pending.extend(commands.into_iter().map(|command| PendingCommand { command, promise: None }));
    }

    fn renew_random_lease(&mut self, member: &mut Member) {
        let id = self.ops.random.random_range(1..6);
        self.renew_lease(member, id);
    }

    fn renew_lease(&mut self, member: &mut Member, id: i64) {
        match self.promises.renew(&member.leases, id, self.now) {
            RenewalResult::NotRenewed => {}
            RenewalResult::Promised => self.coverage.count("lease renewed"),
            RenewalResult::ClearCheckpoint(command, promise) => self.propose(member, command, Some(promise)),
        }
    }

    /// Runs the member until it is idle, and compares the new responses with the naive model.
    fn check_responses(&mut self, member: &mut Member) -> Result<(), Stopped> {
        for response in member.settle()? {
            let pending = self.pending.pop_front().expect("each answer has a command");
            self.check_response(member, &pending, response);
        }
        Ok(())
    }

    fn check_response(&mut self, member: &mut Member, pending: &PendingCommand, response: ProposalResult) {
        let found = match response {
            Ok(outcome) => Ok(outcome),
            Err(ConsensusError::Rejected(rejection)) => Err(rejection),
            // The WAL had no free space, so the command had no effect.
            Err(ConsensusError::NoSpace) => {
                assert!(self.failed_call().is_some(), "no space, but no fault was injected");
                self.coverage.count("refused for space");
                return;
            }
            Err(error) => panic!("unexpected error {error} for {:?}", pending.command),
        };
        let expected = self.naive.apply(&pending.command);
        assert_eq!(found, expected, "{:?}", pending.command);
        if let Some(promise) = pending.promise.filter(|promise| promise.has_lease(&member.leases)) {
            self.promises.insert(promise);
            self.coverage.count("checkpoint cleared");
        }
        match &found {
            Ok(Outcome::Compact(_)) => self.coverage.count("compaction"),
            Ok(Outcome::LeaseGrant(granted)) => self.renew_lease(member, granted.id),
            Ok(Outcome::LeaseRevoke(_)) => {
                if let Kind::LeaseRevoke(request) = &pending.command {
                    self.promises.remove(request.id);
                }
            }
            _ => {}
        }
    }

    /// Adds this simulation's event counts to `total`.
    pub fn add_to(mut self, total: &mut Coverage) {
        self.coverage.count_many("event", self.subscriber.counts.events);
        self.coverage.count_many("with previous", self.subscriber.counts.with_previous);
        self.coverage.count_many("without previous", self.subscriber.counts.without_previous);
        self.coverage.count_many("watcher compacted", self.subscriber.compacted);
        self.coverage.count_many("progress", self.subscriber.progress);
        total.add(&self.coverage);
    }
}
