//! Machines and their network: starts, crashes, ticks, slow flushes, and messages and snapshots on their way.

use std::hash::Hash;

use decklog::consensus::{Message, MessageType};
use decklog::ids::MemberId;
use rand::Rng;

use super::super::process::{
    Applied, InitialCluster, Outgoing, Process, RunOutput, SnapshotInTransit, StartError,
};
use super::{Simulation, TICK, index_of};

/// The time between the removal of a member and its stop.
const STOP_DELAY: u64 = 10 * TICK;

impl Simulation {
    pub(super) fn start(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.starts += 1;
        let seed = self.seed ^ (machine.id.0 << 32) ^ (machine.starts << 48);
        let initial_cluster = if machine.existing_members.is_some() {
            InitialCluster::Existing
        } else {
            InitialCluster::New(&self.initial_members)
        };
        match Process::start(machine.id, &initial_cluster, &machine.disks, seed) {
            Ok(process) => {
                machine.process = Some(process);
                self.run_machine(index);
            }
            Err(StartError::Stopped) => self.crash(index),
            Err(StartError::Removed) => self.stop_removed(index),
        }
    }

    /// Simulates a power cut. Unsynced data may be lost.
    pub(super) fn crash(&mut self, index: usize) {
        let pick = self.random.random();
        if self.machines.iter().filter_map(|machine| machine.process.as_ref()).any(Process::is_reading_log) {
            self.coverage.count("power cut in a log read");
        }
        self.machines[index].disks.crash(pick);
        self.end_process(index);
    }

    /// Ends the process, and chooses the time of its restart.
    pub(super) fn end_process(&mut self, index: usize) {
        let delay = if self.is_quiet() { 1 } else { self.random.random_range(1..800) };
        let machine = &mut self.machines[index];
        machine.process = None;
        machine.delayed.clear();
        machine.flush_ends = None;
        machine.unknown_peers.clear();
        machine.restart_at = self.now + delay;
    }

    /// Stops a removed member for good.
    fn stop_removed(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        assert!(
            self.committed.removed.contains(&machine.id.0),
            "seed {}: {} stops without being removed",
            self.seed,
            machine.id
        );
        (machine.process, machine.has_stopped) = (None, true);
        self.coverage.count("removed member stopped");
    }

    /// Runs a machine for one unit of time.
    pub(super) fn advance(&mut self, index: usize) {
        if !self.is_running(index) {
            return;
        }
        if self.machines[index].stops_at.is_some_and(|at| at <= self.now) {
            return self.stop_removed(index);
        }
        let has_flushed = self.machines[index].flush_ends.is_some_and(|at| at <= self.now);
        if has_flushed {
            self.end_flush(index);
        }
        self.check_leases(index);
        let now = self.now;
        let machine = &mut self.machines[index];
        if machine.flush_ends.is_some() {
            return;
        }
        // As in the server's loop, ticks come before the next flush. Otherwise a busy disk would stop them.
        let is_due = machine.next_tick <= now;
        if is_due {
            machine.next_tick = now + machine.period;
            let Some(process) = &mut machine.process else { return };
            process.node.tick();
            if process.cut_log().is_err() {
                return self.crash(index);
            }
        }
        let Some(process) = &mut machine.process else { return };
        // The server's loop does this when the first members take long to answer.
        let asks_all = process.node.partial_round().is_some() && self.random.random_ratio(1, 4);
        if asks_all {
            self.coverage.count("read index asked all");
            process.node.ask_all();
        }
        let has_read = process.is_reading_log() && self.random.random_ratio(1, 8);
        if has_read {
            self.coverage.count(if process.node.is_leader() {
                "log read"
            } else {
                "leadership lost in a log read"
            });
            process.finish_log_read();
        }
        if has_flushed || is_due || asks_all || has_read {
            self.run_machine(index);
        }
        if is_due {
            self.reconnect(index);
        }
    }

    pub(super) fn run_machine(&mut self, index: usize) {
        if !self.is_ready(index) {
            return;
        }
        let machine = &mut self.machines[index];
        let is_slow = machine.slow_until > self.now;
        let mut outgoing = Outgoing::new(&machine.disks);
        let Some(process) = &mut machine.process else { return };
        let mut output = RunOutput::default();
        let result = process.run(&mut outgoing, is_slow, &mut output);
        // Some failed calls do not end the member, but the machine has stopped.
        let has_stopped = result.is_err() || machine.disks.log.failed_call().is_some();
        for message in outgoing.messages {
            self.send(index, message);
        }
        if has_stopped {
            // Clients may have the replies and events of these entries.
            self.record_applied(output.applied);
            return self.crash(index);
        }
        if output.is_flushing {
            self.coverage.count("slow flush");
            let (from, to) = self.machines[index].slow;
            let ends = self.now + self.random.random_range(from..to);
            self.machines[index].flush_ends = Some(ends);
            self.machines[index].delayed = outgoing.delayed;
        }
        self.record(index, output);
    }

    fn end_flush(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.flush_ends = None;
        let delayed = std::mem::take(&mut machine.delayed);
        let Some(process) = &mut machine.process else { return };
        let output = process.end_flush();
        for message in delayed {
            self.send(index, message);
        }
        self.record(index, output);
    }

    fn record_applied(&mut self, entries: Vec<Applied>) {
        for applied in entries {
            for command in self.committed.applied(self.seed, applied) {
                self.check_applied(&command);
                self.check_tokens(&command.command);
            }
        }
    }

    /// Records and checks the results of a run.
    fn record(&mut self, index: usize, output: RunOutput) {
        self.record_applied(output.applied);
        for snapshot in output.snapshots {
            self.sent += 1;
            self.coverage.count("snapshot sent");
            let arrival = self.now + self.random.random_range(1..150);
            self.snapshots.insert((arrival, self.sent), snapshot);
        }
        let machine = &mut self.machines[index];
        let Some(process) = &machine.process else { return };
        if process.node.is_leader() && !output.is_flushing {
            let term = process.node.term().0;
            let known = *self.leaders.entry(term).or_insert(machine.id);
            assert_eq!(known, machine.id, "seed {}: term {term} has two leaders", self.seed);
        }
        if !output.is_flushing && process.node.members().is_removed(machine.id) {
            machine.stops_at.get_or_insert(self.now + STOP_DELAY);
        }
    }

    pub(super) fn is_lost(&mut self, from: u64, to: u64) -> bool {
        self.cut_links.contains(&(from, to)) || self.random.random_range(0..100) < self.loss_percent
    }

    /// Whether a machine has a link to another. It has one to each known member, and a joining machine to the members
    /// that it has found.
    fn has_link(&self, index: usize, to: u64) -> bool {
        let machine = &self.machines[index];
        let Some(process) = &machine.process else { return false };
        let members = process.node.members();
        match &machine.existing_members {
            Some(found) if members.voters().is_empty() && found.contains(&to) => true,
            _ => members.contains(MemberId(to)) || machine.unknown_peers.contains(&to),
        }
    }

    fn send(&mut self, index: usize, message: Message) {
        let (from, to) = (message.from, message.to);
        let has_link = self.has_link(index, to);
        if !has_link || self.is_lost(from, to) {
            self.coverage.count("lost");
            let is_noticed = !has_link || self.random.random_ratio(1, 4);
            if is_noticed && let Some(process) = &mut self.machines[index].process {
                process.node.unreachable(MemberId(to));
            }
            return;
        }
        // Real links repeat no message. Raft tolerates repeats, but a repeated proposal would be applied twice.
        let may_repeat = message.get_msg_type() != MessageType::MsgPropose;
        let copies = if may_repeat && self.random.random_ratio(1, 50) { 2 } else { 1 };
        for _ in 0..copies {
            let delay = if self.random.random_ratio(1, 20) {
                self.random.random_range(1..200)
            } else {
                self.random.random_range(1..4)
            };
            self.sent += 1;
            self.messages.insert((self.now + delay, self.sent), message.clone());
        }
    }

    pub(super) fn deliver(&mut self, message: Message) {
        let index = index_of(message.to);
        let machine = &self.machines[index];
        let later = machine.paused_until.max(machine.flush_ends.unwrap_or(0));
        if later > self.now {
            // The operating system buffers the message.
            self.sent += 1;
            self.messages.insert((later, self.sent), message);
            return;
        }
        if self.refuses(index, message.from) {
            return;
        }
        (self.now, message.from, message.to, message.term, message.index, message.get_msg_type() as u32)
            .hash(&mut self.trace);
        if let Some(process) = &mut self.machines[index].process {
            process.node.receive(message).expect("no entry is lost");
            self.run_machine(index);
        }
    }

    /// Whether a member refuses messages from a removed one. A voter also informs the removed member.
    fn refuses(&mut self, index: usize, from: u64) -> bool {
        let id = self.machines[index].id;
        let Some(process) = &self.machines[index].process else { return true };
        let members = process.members.now();
        if !members.is_removed(MemberId(from)) {
            self.machines[index].unknown_peers.insert(from);
            return false;
        }
        let is_learner = members.get(id).is_some_and(|own| own.is_learner);
        let link_back = (id.0, from);
        if !is_learner && !self.cut_links.contains(&link_back) && self.is_running(index_of(from)) {
            self.machines[index_of(from)].stops_at.get_or_insert(self.now + 1);
        }
        true
    }

    /// Reconnects to a random member now and then, also without messages to send.
    fn reconnect(&mut self, index: usize) {
        if !self.random.random_ratio(1, 10) || !self.is_running(index) {
            return;
        }
        let (from, other) = (self.machines[index].id.0, self.random_machine());
        let to = self.machines[other].id.0;
        let reaches = self.has_link(index, to) && !self.is_lost(from, to) && self.is_running(other);
        if reaches && other != index {
            self.refuses(other, from);
            if let Some(process) = &mut self.machines[index].process {
                process.node.reachable(MemberId(to));
            }
        }
    }

    /// Delivers a snapshot. The sender learns whether the receiver has all of it.
    pub(super) fn deliver_snapshot(&mut self, snapshot: &SnapshotInTransit) {
        let (from, to) = (index_of(snapshot.message.from), index_of(snapshot.message.to));
        let is_lost = self.is_lost(snapshot.message.from, snapshot.message.to);
        let arrived = !is_lost
            && self.is_ready(to)
            && !self.refuses(to, snapshot.message.from)
            && self.ready_process(to).is_some_and(|process| process.receive_snapshot(snapshot));
        if arrived {
            self.coverage.count("snapshot received");
        }
        self.run_machine(to);
        // A paused sender learns of it later.
        if let Some(process) = &mut self.machines[from].process {
            process.node.snapshot_sent(MemberId(snapshot.message.to), arrived);
            self.run_machine(from);
        }
    }
}
