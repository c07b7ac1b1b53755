//! Injects random faults into a simulated cluster, and clears them at the end of the fault phase.

use rand::RngExt;

use super::local_faults::LocalFault;
use super::{ELECTION_UNITS, FAULT_PHASE_UNITS, Machine, Process, Simulation, TICK};
use crate::storage::disk::Fault;

impl Simulation {
    pub(super) fn inject_random_fault(&mut self) {
        let index = self.random_machine();
        let id = self.machines[index].id.0;
        let ids: Vec<u64> = self.machines.iter().map(|machine| machine.id.0).collect();
        let kind = self.random.random_range(0..22);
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
            8..=10 => {
                let slow = self.random_slow_wal();
                self.inject_local_fault(&slow);
            }
            11..=14 => {
                let fault = self.random_local_fault();
                self.inject_local_fault(&fault);
            }
            15 => self.transfer(),
            _ => {
                self.cut_links.clear();
                self.loss_percent = 0;
            }
        }
    }

    /// Sometimes injects a crash or a leadership transfer while a leader reads WAL segments for a lagging member. These
    /// reads are short, so random faults would rarely coincide with one.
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

    /// Stops a member. `kind` 0 crashes it now, 1 crashes it at one of its next WAL disk calls, and any other value
    /// shuts it down cleanly.
    fn stop(&mut self, index: usize, kind: u32) {
        match kind {
            0 => {
                self.coverage.count("crash");
                self.crash(index);
            }
            1 => {
                self.coverage.count("crash at a call");
                let call = self.random.random_range(0..8);
                self.machines[index].disks.wal.fail_at(call, Fault::Stop);
            }
            _ => {
                if let Some(process) = self.running_process(index) {
                    process.stopper.stop();
                }
            }
        }
    }

    /// Returns a slow WAL fault with a random fsync latency, which can be below or above the election timeout.
    fn random_slow_wal(&mut self) -> LocalFault {
        LocalFault::WalSlow(match self.random.random_range(0..3) {
            0 => 1..2 * TICK,
            1 => 2 * TICK..ELECTION_UNITS,
            _ => ELECTION_UNITS..4 * ELECTION_UNITS,
        })
    }

    /// Returns a random disk or `apply` fault other than a slow WAL.
    pub(super) fn random_local_fault(&mut self) -> LocalFault {
        match self.random.random_range(0..12) {
            0 => LocalFault::WalStalled,
            1 => LocalFault::WalFull,
            2 => LocalFault::StoreSlow(self.random.random_range(2..2 * ELECTION_UNITS)),
            3 => LocalFault::StoreStalled,
            4 => LocalFault::StoreBlocksApply,
            5 => LocalFault::StoreFull,
            6 => LocalFault::DiskFull,
            7 => LocalFault::ApplyStalled,
            _ => LocalFault::ApplyLags(1..self.random.random_range(2..3 * ELECTION_UNITS)),
        }
    }

    /// Starts `fault` for a random duration on one random machine or, in a quarter of the cases, on all machines.
    fn inject_local_fault(&mut self, fault: &LocalFault) {
        let everywhere = self.random.random_ratio(1, 4);
        let one = self.random_machine();
        for index in (0..self.machines.len()).filter(|index| *index == one || everywhere) {
            let units = self.random.random_range(100..1000);
            self.start_local_fault(index, fault.clone(), units);
        }
    }

    fn transfer(&mut self) {
        for index in 0..self.machines.len() {
            if let Some(process) = self.running_process(index).filter(|process| process.is_leader()) {
                process.handle.transfer_leadership(None);
                self.coverage.count("transfer");
                self.run_machine(index);
            }
        }
    }

    /// Clears all faults and stops the client load. If there are more than two voters, half of the runs then get one
    /// WAL disk that stays slow.
    pub(super) fn clear_faults(&mut self) {
        self.is_quiet = true;
        self.cut_links.clear();
        self.loss_percent = 0;
        self.clear_local_faults();
        for index in 0..self.machines.len() {
            let is_member = self.committed.members.contains_key(&self.machines[index].id.0);
            let machine = &mut self.machines[index];
            machine.paused_until = 0;
            if machine.existing_members.is_none() || machine.start_count > 0 || is_member {
                machine.restart_at = machine.restart_at.min(self.now + TICK);
            }
        }
        if self.committed.voters().len() > 2 && self.random.random() {
            self.coverage.count("one disk stays slow");
            let index = self.random_machine();
            let to = if self.random.random() { ELECTION_UNITS } else { 4 * ELECTION_UNITS };
            self.start_local_fault(index, LocalFault::WalSlow(to / 2..to), 10 * FAULT_PHASE_UNITS);
        }
    }
}
