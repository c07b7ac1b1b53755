//! Troubles of a machine that keeps running: a disk is full, slow or hangs, or `apply` falls behind. Also runs `apply`
//! and the store, as far as the trouble lets them.

use std::ops::Range;
use std::sync::atomic::Ordering;

use rand::Rng;

use super::Simulation;

/// Times are in units of the simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// Each flush takes a time in this range.
    LogSlow(Range<u64>),
    LogHangs,
    /// The log gets no new file.
    LogFull,
    /// Each piece of the store's work takes this long, and `apply` waits for it.
    StoreSlow(u64),
    /// The store's thread hangs, and `apply` continues in memory.
    StoreHangs,
    /// The store's thread hangs, and `apply` waits for it.
    StoreStopsApply,
    StoreFull,
    /// Log and store share a full disk.
    DiskFull,
    /// `apply` is busy, and does its work late by a time in this range.
    ApplyLags(Range<u64>),
    /// `apply` sleeps in a read of the store.
    ApplyHangs,
}

impl Trouble {
    pub fn name(&self) -> &'static str {
        match self {
            Self::LogSlow(_) => "slow disk",
            Self::LogHangs => "hanging log",
            Self::LogFull | Self::StoreFull | Self::DiskFull => "full disk",
            Self::StoreSlow(_) => "slow store",
            Self::StoreHangs | Self::StoreStopsApply => "hanging store",
            Self::ApplyLags(_) => "lagging apply",
            Self::ApplyHangs => "hanging apply",
        }
    }

    pub fn fills_store(&self) -> bool {
        matches!(self, Self::StoreFull | Self::DiskFull)
    }

    pub fn fills_log(&self) -> bool {
        matches!(self, Self::LogFull | Self::DiskFull)
    }

    pub fn delays_apply(&self) -> bool {
        matches!(self, Self::StoreSlow(_) | Self::StoreStopsApply | Self::ApplyLags(_) | Self::ApplyHangs)
    }

    pub fn delays_flushes(&self) -> bool {
        matches!(self, Self::LogSlow(_) | Self::LogHangs)
    }

    fn holds_store(&self) -> bool {
        matches!(self, Self::StoreHangs | Self::StoreStopsApply | Self::StoreSlow(_))
    }
}

impl Simulation {
    /// Replaces the trouble of a machine. It outlasts a restart.
    pub(super) fn begin_trouble(&mut self, index: usize, trouble: Trouble, units: u64) {
        self.coverage.count(trouble.name());
        let machine = &mut self.machines[index];
        (machine.trouble, machine.trouble_ends) = (Some(trouble), self.now + units);
        self.show_trouble(index);
    }

    pub(super) fn end_trouble(&mut self, index: usize) {
        if self.machines[index].trouble.take().is_some() {
            self.show_trouble(index);
        }
    }

    pub(super) fn end_troubles(&mut self) {
        (0..self.machines.len()).for_each(|index| self.end_trouble(index));
    }

    pub(super) fn has_trouble(&self, index: usize, is_such: fn(&Trouble) -> bool) -> bool {
        self.machines[index].trouble.as_ref().is_some_and(is_such)
    }

    /// Reports what the disk, the store's thread and the system would report.
    pub(super) fn show_trouble(&self, index: usize) {
        let machine = &self.machines[index];
        machine.disks.log_is_full.store(self.has_trouble(index, Trouble::fills_log), Ordering::Relaxed);
        let Some(process) = &machine.process else { return };
        let progress = process.handle.progress();
        progress.set_disk_full(self.has_trouble(index, Trouble::fills_store));
        match self.has_trouble(index, Trouble::holds_store) {
            true => progress.store_thread.begin_piece(),
            false => progress.store_thread.rest(),
        }
        process
            .apply_is_busy
            .store(matches!(machine.trouble, Some(Trouble::ApplyLags(_))), Ordering::Relaxed);
    }

    /// The end of a flush of the log that begins now.
    pub(super) fn end_of_flush(&mut self, index: usize) -> u64 {
        match self.machines[index].trouble.clone() {
            Some(Trouble::LogSlow(units)) => self.now + self.random.random_range(units),
            Some(Trouble::LogHangs) => self.machines[index].trouble_ends,
            _ => self.now,
        }
    }

    pub(super) fn run_apply(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let Some(process) = &mut machine.process else { return };
        let (due, until) = match &machine.trouble {
            Some(Trouble::StoreStopsApply | Trouble::ApplyHangs) => return,
            Some(Trouble::StoreSlow(units)) if !self.now.is_multiple_of(*units) => return,
            Some(Trouble::StoreSlow(_)) => {
                process.handle.progress().store_thread.begin_piece();
                (self.now, u64::MAX)
            }
            Some(Trouble::ApplyLags(units)) => (self.now + self.random.random_range(units.clone()), self.now),
            _ => (self.now, u64::MAX),
        };
        process.take_committed(due);
        for applied in process.apply_due(until) {
            for command in self.committed.applied(self.seed, applied) {
                self.check_applied(&command);
                self.check_put(&command.command);
                self.check_tokens(&command.command);
            }
        }
    }

    /// Now and then, an entry for which `apply` is late is so large that the loop must hold back further ones.
    pub(super) fn burden_apply(&mut self) {
        let index = self.random_machine();
        if self.has_trouble(index, Trouble::delays_apply)
            && self.random.random_ratio(1, 250)
            && let Some(consensus) = self.machines[index].process.as_mut().and_then(|it| it.runner.idle())
        {
            consensus.make_last_entry_heavy();
            self.coverage.count("heavy entry");
        }
    }

    /// Writes to the store, as the store's thread does.
    pub(super) fn persist(&mut self, index: usize) {
        let waits = |trouble: &Trouble| {
            matches!(trouble, Trouble::StoreHangs | Trouble::StoreStopsApply | Trouble::DiskFull)
        };
        if self.is_running(index)
            && !self.has_trouble(index, waits)
            && let Some(process) = &mut self.machines[index].process
        {
            process.persist();
        }
    }
}
