//! The only contact of the simulation with the rules of health. The loop judges by itself, except while it hangs.

use super::{SECOND, Simulation};
use crate::pipeline::consensus::OtherLeader;

impl Simulation {
    /// Like `background::hanging_loop`. Each machine has its own moment in the second.
    pub(super) fn watch_loop(&self, index: usize) {
        let machine = &self.machines[index];
        if (self.now + 17 * machine.id.0).is_multiple_of(SECOND)
            && let Some(process) = &machine.process
        {
            let progress = process.handle.progress();
            let leader = progress.stall_detector.stalled_for().and_then(|_| self.find_other_leader(index));
            progress.check_hanging_loop(leader);
        }
    }

    pub(super) fn is_sick(&self, index: usize) -> bool {
        self.machines[index]
            .process
            .as_ref()
            .is_some_and(|process| process.handle.progress().health.is_sick())
    }

    fn find_other_leader(&self, asker: usize) -> Option<OtherLeader> {
        let ask = |index: usize| {
            let (from, id) = (self.machines[asker].id, self.machines[index].id);
            let is_cut = [(from.0, id.0), (id.0, from.0)].iter().any(|link| self.cut_links.contains(link));
            let status = self.machines[index].process.as_ref()?.handle.status();
            let leader = OtherLeader { id, term: status.term, applied: status.applied.index };
            (status.is_leader && self.is_running(index) && !is_cut).then_some(leader)
        };
        (0..self.machines.len()).filter_map(ask).max_by_key(|leader| leader.term)
    }
}
