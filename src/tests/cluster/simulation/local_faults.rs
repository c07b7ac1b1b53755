//! Troubles of a machine that keeps running: a disk is full, slow or hangs, or `apply` falls behind. Also runs `apply`
//! and the store, as far as the trouble lets them.

use std::ops::Range;
use std::sync::atomic::Ordering;

use rand::Rng;

use super::Simulation;

/// Times are in units of the simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LocalFault {
    /// Each flush takes a time in this range.
    WalSlow(Range<u64>),
    WalStalled,
    /// The log gets no new file.
    WalFull,
    /// Each piece of the store's work takes this long, and `apply` waits for it.
    StoreSlow(u64),
    /// The store's thread hangs, and `apply` continues in memory.
    StoreStalled,
    /// The store's thread hangs, and `apply` waits for it.
    StoreBlocksApply,
    StoreFull,
    /// Log and store share a full disk.
    DiskFull,
    /// `apply` is busy, and does its work late by a time in this range.
    ApplyLags(Range<u64>),
    /// `apply` sleeps in a read of the store.
    ApplyStalled,
}

impl LocalFault {
    pub fn name(&self) -> &'static str {
        match self {
            Self::WalSlow(_) => "slow disk",
            Self::WalStalled => "hanging log",
            Self::WalFull | Self::StoreFull | Self::DiskFull => "full disk",
            Self::StoreSlow(_) => "slow store",
            Self::StoreStalled | Self::StoreBlocksApply => "hanging store",
            Self::ApplyLags(_) => "lagging apply",
            Self::ApplyStalled => "hanging apply",
        }
    }

    pub fn fills_store(&self) -> bool {
        matches!(self, Self::StoreFull | Self::DiskFull)
    }

    pub fn fills_wal(&self) -> bool {
        matches!(self, Self::WalFull | Self::DiskFull)
    }

    pub fn delays_apply(&self) -> bool {
        matches!(self, Self::StoreSlow(_) | Self::StoreBlocksApply | Self::ApplyLags(_) | Self::ApplyStalled)
    }

    pub fn delays_flushes(&self) -> bool {
        matches!(self, Self::WalSlow(_) | Self::WalStalled)
    }

    fn blocks_store(&self) -> bool {
        matches!(self, Self::StoreStalled | Self::StoreBlocksApply | Self::StoreSlow(_))
    }
}

impl Simulation {
    /// Replaces the trouble of a machine. It outlasts a restart.
    pub(super) fn start_local_fault(&mut self, index: usize, fault: LocalFault, units: u64) {
        self.coverage.count(fault.name());
        let machine = &mut self.machines[index];
        (machine.local_fault, machine.local_fault_until) = (Some(fault), self.now + units);
        self.report_local_fault(index);
    }

    pub(super) fn clear_local_fault(&mut self, index: usize) {
        if self.machines[index].local_fault.take().is_some() {
            self.report_local_fault(index);
        }
    }

    pub(super) fn clear_local_faults(&mut self) {
        (0..self.machines.len()).for_each(|index| self.clear_local_fault(index));
    }

    pub(super) fn has_local_fault(&self, index: usize, predicate: fn(&LocalFault) -> bool) -> bool {
        self.machines[index].local_fault.as_ref().is_some_and(predicate)
    }

    /// Reports what the disk, the store's thread and the system would report.
    pub(super) fn report_local_fault(&self, index: usize) {
        let machine = &self.machines[index];
        machine
            .disks
            .wal_is_full
            .store(self.has_local_fault(index, LocalFault::fills_wal), Ordering::Relaxed);
        let Some(process) = &machine.process else { return };
        let progress = process.handle.progress();
        progress.set_disk_full(self.has_local_fault(index, LocalFault::fills_store));
        match self.has_local_fault(index, LocalFault::blocks_store) {
            true => progress.store_thread.start_task(),
            false => progress.store_thread.set_idle(),
        }
        process
            .apply_is_busy
            .store(matches!(machine.local_fault, Some(LocalFault::ApplyLags(_))), Ordering::Relaxed);
    }

    /// The end of a flush of the log that begins now.
    pub(super) fn flush_done_at(&mut self, index: usize) -> u64 {
        match self.machines[index].local_fault.clone() {
            Some(LocalFault::WalSlow(units)) => self.now + self.random.random_range(units),
            Some(LocalFault::WalStalled) => self.machines[index].local_fault_until,
            _ => self.now,
        }
    }

    pub(super) fn run_apply(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let Some(process) = &mut machine.process else { return };
        let (due, until) = match &machine.local_fault {
            Some(LocalFault::StoreBlocksApply | LocalFault::ApplyStalled) => return,
            Some(LocalFault::StoreSlow(units)) if !self.now.is_multiple_of(*units) => return,
            Some(LocalFault::StoreSlow(_)) => {
                process.handle.progress().store_thread.start_task();
                (self.now, u64::MAX)
            }
            Some(LocalFault::ApplyLags(units)) => {
                (self.now + self.random.random_range(units.clone()), self.now)
            }
            _ => (self.now, u64::MAX),
        };
        process.take_committed(due);
        for applied in process.apply_due(until) {
            for command in self.committed.record_applied(self.seed, applied) {
                self.check_applied_command(&command);
                self.check_put(&command.command);
                self.check_tokens(&command.command);
            }
        }
    }

    /// Now and then, an entry for which `apply` is late is so large that the loop must hold back further ones.
    pub(super) fn inject_heavy_entry(&mut self) {
        let index = self.random_machine();
        if self.has_local_fault(index, LocalFault::delays_apply)
            && self.random.random_ratio(1, 250)
            && let Some(consensus) =
                self.machines[index].process.as_mut().and_then(|process| process.runner.idle())
        {
            consensus.make_last_entry_huge();
            self.coverage.count("heavy entry");
        }
    }

    /// Writes to the store, as the store's thread does.
    pub(super) fn persist(&mut self, index: usize) {
        let blocks_writes = |fault: &LocalFault| {
            matches!(fault, LocalFault::StoreStalled | LocalFault::StoreBlocksApply | LocalFault::DiskFull)
        };
        if self.is_running(index)
            && !self.has_local_fault(index, blocks_writes)
            && let Some(process) = &mut self.machines[index].process
        {
            process.persist();
        }
    }
}
