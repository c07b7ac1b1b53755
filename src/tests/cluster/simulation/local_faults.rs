//! Simulates *local faults*, which affect a machine that keeps running: a disk is full, slow or stalled, or `apply`
//! falls behind. This module also runs `apply` and the store's thread, as far as the machine's fault allows.

use std::ops::Range;
use std::sync::atomic::Ordering;

use rand::RngExt;

use super::Simulation;

/// A disk or `apply` fault on a machine that keeps running. Durations are in simulation time units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LocalFault {
    /// Each WAL fsync takes a random time in this range.
    WalSlow(Range<u64>),
    WalStalled,
    /// The WAL's disk is full, so the WAL cannot create a segment file.
    WalFull,
    /// Each task of the store's thread takes this long, and `apply` waits for it.
    StoreSlow(u64),
    /// The store's thread is stalled, while `apply` continues in memory.
    StoreStalled,
    /// The store's thread is stalled, and `apply` waits for it.
    StoreBlocksApply,
    StoreFull,
    /// The WAL and the store share a disk, which is full.
    DiskFull,
    /// `apply` is busy, and does its work after a random delay in this range.
    ApplyLags(Range<u64>),
    /// `apply` is blocked in a read from the store.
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
    /// Starts `fault` on a machine for `units` time units, replacing any earlier local fault. The fault persists across
    /// restarts.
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

    /// Makes a machine's current disk or `apply` fault, or the lack of one, visible to its process. Sets the signals
    /// that the disk, the store's thread and the operating system would provide.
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

    /// Returns the time at which a WAL fsync that starts now on machine `index` finishes.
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

    /// Occasionally makes the latest committed entry count as huge on a machine whose `apply` is delayed, so that the
    /// consensus loop must hold back further entries.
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

    /// Runs one step of the store's thread on machine `index`, unless a fault blocks store writes.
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
