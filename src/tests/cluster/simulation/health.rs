//! Connects the simulation to the member health rules. The consensus loop evaluates its own health, except while it is
//! stalled, so this module runs the job that takes over during a stall.

use super::{SECOND, Simulation};
use crate::cluster::background::stalled_loop::StatusPoll;
use crate::pipeline::consensus::RemoteLeader;
use crate::wire::etcdserverpb::StatusResponse;

impl Simulation {
    /// Runs the once-per-second check for a stalled consensus loop, replacing the timer in `background::stalled_loop`.
    /// Each machine runs it at a different offset within the second.
    pub(super) fn monitor_loop(&self, index: usize) {
        let machine = &self.machines[index];
        if (self.now + 17 * machine.id.0).is_multiple_of(SECOND)
            && let Some(process) = &machine.process
        {
            let progress = process.handle.progress();
            let leader = progress.stall_detector.stalled_for().and_then(|_| self.find_remote_leader(index));
            progress.check_stalled_loop(leader);
        }
    }

    pub(super) fn is_unhealthy(&self, index: usize) -> bool {
        self.machines[index]
            .process
            .as_ref()
            .is_some_and(|process| process.handle.progress().health.is_unhealthy())
    }

    fn find_remote_leader(&self, requester: usize) -> Option<RemoteLeader> {
        let (from, process) = (self.machines[requester].id, self.machines[requester].process.as_ref()?);
        let mut poll = StatusPoll::start(&process.handle, &process.members);
        let members = process.members.now();
        (0..self.machines.len()).find_map(|index| {
            let id = self.machines[index].id;
            let is_cut = [(from.0, id.0), (id.0, from.0)].iter().any(|link| self.cut_links.contains(link));
            let responds = index != requester && members.contains(id) && self.is_running(index) && !is_cut;
            let status = self.machines[index].process.as_ref().filter(|_| responds)?.handle.status();
            let status = StatusResponse {
                leader: status.leader.0,
                raft_term: status.term.0,
                raft_applied_index: status.applied.index.0,
                ..StatusResponse::default()
            };
            poll.record_status(id, &status)
        })
    }
}
