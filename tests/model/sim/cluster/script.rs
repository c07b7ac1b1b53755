//! A cluster that a test controls step by step, for short tests of known bugs. Its network loses no message by itself.

use std::collections::VecDeque;

use decklog::command::{Command, Kind, MemberChange};
use decklog::consensus::Message;
use decklog::ids::MemberId;
use decklog::wire::etcdserverpb as pb;
use decklog::wire::log::member_change::Kind as Change;

use super::disks::Disks;
use super::process::{
    Answer, ELECTION_TICKS, InitialCluster, Outgoing, Process, RunOutput, SnapshotInTransit,
};

/// The ids of the members begin with 1.
pub struct Script {
    members: Vec<pb::Member>,
    disks: Vec<Disks>,
    processes: Vec<Option<Process>>,
    starts: u64,
    /// Snapshots that leaders have sent. The test delivers them.
    pub snapshots: Vec<SnapshotInTransit>,
}

impl Script {
    pub fn new(size: u64) -> Self {
        let members: Vec<_> = (1..=size).map(|id| pb::Member { id, ..pb::Member::default() }).collect();
        let disks = members.iter().map(|_| Disks::default()).collect();
        let processes = members.iter().map(|_| None).collect();
        let mut script = Self { members, disks, processes, starts: 0, snapshots: Vec::new() };
        (1..=size).for_each(|id| script.start(id));
        script
    }

    fn index(id: u64) -> usize {
        usize::try_from(id - 1).expect("ids are small")
    }

    pub fn start(&mut self, id: u64) {
        self.starts += 1;
        let initial_cluster = InitialCluster::New(&self.members);
        let process =
            Process::start(MemberId(id), &initial_cluster, &self.disks[Self::index(id)], self.starts);
        self.processes[Self::index(id)] =
            Some(process.unwrap_or_else(|_| panic!("member {id} does not start")));
    }

    /// Simulates a power cut. The store keeps its flushed data, and the log its synced data.
    pub fn crash(&mut self, id: u64) {
        self.processes[Self::index(id)] = None;
        self.disks[Self::index(id)].crash(7);
    }

    pub fn process(&mut self, id: u64) -> &mut Process {
        self.processes[Self::index(id)].as_mut().expect("the member runs")
    }

    /// Runs a member until it is idle. Returns its messages.
    pub fn run(&mut self, id: u64) -> Vec<Message> {
        let mut outgoing = Outgoing::new(&self.disks[Self::index(id)]);
        if let Some(process) = &mut self.processes[Self::index(id)] {
            let mut output = RunOutput::default();
            process.run(&mut outgoing, false, &mut output).expect("no fault is injected here");
            self.snapshots.append(&mut output.snapshots);
        }
        outgoing.messages
    }

    /// Delivers messages until none is left. Messages that `passes` refuses are lost.
    pub fn settle(&mut self, mut passes: impl FnMut(&Message) -> bool) {
        let mut messages = VecDeque::new();
        for id in 1..=self.members.len() as u64 {
            messages.extend(self.run(id));
        }
        while let Some(message) = messages.pop_front() {
            let to = message.to;
            if passes(&message)
                && let Some(process) = &mut self.processes[Self::index(to)]
            {
                process.node.receive(message).expect("no entry is lost");
                messages.extend(self.run(to));
            }
        }
    }

    /// Ticks a member until it leads.
    pub fn lead(&mut self, id: u64) {
        self.lead_while(id, |_| true);
    }

    /// Like `lead`, but only the messages that `passes` accepts arrive.
    pub fn lead_while(&mut self, id: u64, mut passes: impl FnMut(&Message) -> bool) {
        for _ in 0..20 * ELECTION_TICKS {
            if self.process(id).node.is_leader() {
                return self.settle(passes);
            }
            self.process(id).node.tick();
            self.settle(&mut passes);
        }
        panic!("member {id} does not become the leader");
    }

    pub fn remove(&mut self, leader: u64, id: u64) -> Answer {
        let change = MemberChange { kind: Some(Change::Remove(id)), max_learners: None };
        let command = Command::from(Kind::MemberChange(change));
        self.process(leader).propose_change(&command)
    }

    pub fn knows_removed(&mut self, id: u64, removed: u64) -> bool {
        self.process(id).members.now().is_removed(MemberId(removed))
    }
}
