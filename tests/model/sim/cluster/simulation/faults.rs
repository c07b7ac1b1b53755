//! Random faults, and their end.

use decklog::storage::disk::Fault;
use rand::Rng;

use super::{ELECTION_UNITS, FAULTY_UNITS, Machine, Process, Simulation, TICK};

impl Simulation {
    pub(super) fn fault(&mut self) {
        let index = self.random_machine();
        let id = self.machines[index].id.0;
        let ids: Vec<u64> = self.machines.iter().map(|machine| machine.id.0).collect();
        let kind = self.random.random_range(0..18);
        match kind {
            0..=2 if self.machines[index].process.is_some() => self.stop(index, kind),
            3 => {
                self.coverage.count("pause");
                self.machines[index].paused_until = self.now + self.random.random_range(20..600);
            }
            4 => {
                self.coverage.count("partition");
                let side: Vec<bool> = ids.iter().map(|_| self.random.random()).collect();
                for (from, left) in ids.iter().zip(&side) {
                    for (to, right) in ids.iter().zip(&side) {
                        if left != right {
                            self.cut_links.insert((*from, *to));
                        }
                    }
                }
            }
            5 => {
                self.coverage.count("isolation");
                for other in ids {
                    self.cut_links.extend([(id, other), (other, id)]);
                }
            }
            6 => {
                self.coverage.count("one-way cut");
                let other = ids[self.random.random_range(0..ids.len())];
                self.cut_links.insert((id, other));
            }
            7 => {
                self.coverage.count("loss");
                self.loss_percent = self.random.random_range(5..50);
            }
            8..=10 => self.slow_disks(),
            11 => self.transfer(),
            _ => {
                self.cut_links.clear();
                self.loss_percent = 0;
            }
        }
    }

    /// A catch-up from the disk is short, so few random faults would meet one.
    pub(super) fn disturb_catch_up(&mut self) {
        let reads = |machine: &Machine| machine.process.as_ref().is_some_and(Process::is_reading_log);
        let Some(leader) = self.machines.iter().position(reads) else { return };
        let other = self.random_machine();
        match self.random.random_range(0..120) {
            0 => self.stop(leader, 0),
            1 if self.machines[other].process.is_some() => self.stop(other, 0),
            2 => self.transfer(),
            _ => {}
        }
    }

    /// Stops a member by a crash now, a crash at a later call, or a clean stop.
    fn stop(&mut self, index: usize, kind: u32) {
        match kind {
            0 => {
                self.coverage.count("crash");
                self.crash(index);
            }
            1 => {
                self.coverage.count("crash at a call");
                let call = self.random.random_range(0..8);
                self.machines[index].disks.log.fail_at(call, Fault::Stop);
            }
            _ => {
                let closed = self.ready_process(index).map(|process| process.close().is_ok());
                if closed == Some(true) {
                    self.coverage.count("restart");
                    self.end_process(index);
                }
            }
        }
    }

    /// Slows the disk of one machine or of all. Flushes take less or more than the election timeout.
    fn slow_disks(&mut self) {
        let slow = match self.random.random_range(0..3) {
            0 => (1, 2 * TICK),
            1 => (2 * TICK, ELECTION_UNITS),
            _ => (ELECTION_UNITS, 4 * ELECTION_UNITS),
        };
        let everywhere = self.random.random_ratio(1, 4);
        let one = self.random_machine();
        for index in 0..self.machines.len() {
            if index == one || everywhere {
                self.coverage.count("slow disk");
                let until = self.now + self.random.random_range(100..1000);
                let machine = &mut self.machines[index];
                (machine.slow, machine.slow_until) = (slow, until);
            }
        }
    }

    fn transfer(&mut self) {
        for index in 0..self.machines.len() {
            let Some(process) = self.ready_process(index).filter(|process| process.node.is_leader()) else {
                continue;
            };
            if let Some(to) = process.node.best_successor() {
                process.node.transfer_leadership(to);
                self.coverage.count("transfer");
                self.run_machine(index);
            }
        }
    }

    /// Ends all faults. In half of the runs, one disk becomes slow.
    pub(super) fn end_faults(&mut self) {
        self.cut_links.clear();
        self.loss_percent = 0;
        for index in 0..self.machines.len() {
            let is_member = self.committed.members.contains_key(&self.machines[index].id.0);
            let machine = &mut self.machines[index];
            machine.paused_until = 0;
            machine.slow_until = 0;
            if machine.existing_members.is_none() || machine.starts > 0 || is_member {
                machine.restart_at = machine.restart_at.min(self.now + TICK);
            }
        }
        if self.committed.voters().len() > 2 && self.random.random() {
            self.coverage.count("one disk stays slow");
            let index = self.random_machine();
            let to = if self.random.random() { ELECTION_UNITS } else { 4 * ELECTION_UNITS };
            let machine = &mut self.machines[index];
            (machine.slow, machine.slow_until) = ((to / 2, to), 10 * FAULTY_UNITS);
        }
    }

    /// Ends slow disks.
    pub(super) fn end_slow_disks(&mut self) {
        for machine in &mut self.machines {
            machine.slow_until = 0;
        }
    }
}
