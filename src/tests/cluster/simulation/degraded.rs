//! The degraded phase of a run, in which up to two members have a lasting fault. Clients first write large values,
//! while an operator tries to transfer leadership to the faulty members. Then the clients leave, and the cluster stays
//! idle for 90 s.
//!
//! This phase finds resource leaks that short faults and steady writes would hide: a write releases reserved WAL space,
//! and a member's recovery stops the retries to it.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::clients::put;
use super::local_faults::LocalFault;
use super::resources::TRAFFIC_WINDOW;
use super::{SECOND, Simulation, index_of};
use crate::base::ids::{LogIndex, MemberId, Term};
use crate::state::command::Kind;

const LOAD_TIME: u64 = 10 * SECOND;
/// Time for the last leases to expire, and for the members to catch up as far as their faults allow.
const CATCH_UP_TIME: u64 = 15 * SECOND;
/// Time for the backoff between retries to grow before idle traffic is measured.
const BACKOFF_TIME: u64 = 15 * SECOND;
/// The duration of the lasting faults, which are cleared just after the phase's last check.
const PHASE_TIME: u64 = LOAD_TIME + CATCH_UP_TIME + BACKOFF_TIME + TRAFFIC_WINDOW + 1;
/// The most elections allowed while the cluster is idle. A fault may take effect late, so each of the two faulty
/// members may still lose leadership once.
const MAX_IDLE_ELECTIONS: usize = 2;
/// The size of the values written in the degraded phase. Three of them fill a WAL segment, so a member with a full disk
/// soon refuses entries.
const LARGE_VALUE_BYTES: usize = 1200;

impl Simulation {
    /// Runs the degraded phase (lasting faults, first under load and then idle) on a cluster that has converged, and
    /// clears all faults afterwards.
    pub(super) fn run_degraded(&mut self) {
        let count = *[0, 1, 1, 1, 2, 2].choose(&mut self.random).expect("there are counts");
        let faulty = self.committed.members.keys().copied().sample(&mut self.random, count);
        // Turn off long message delays. They would cause elections, and the cluster would never become idle.
        self.has_good_network = true;
        faulty.iter().for_each(|id| self.start_lasting_fault(*id));
        self.write_and_transfer(&faulty);
        self.stay_idle(&faulty);
        self.cut_links.clear();
        self.clear_local_faults();
    }

    fn start_lasting_fault(&mut self, id: u64) {
        let (index, until) = (index_of(id), self.now + PHASE_TIME);
        let others: Vec<u64> = self.committed.members.keys().copied().collect();
        match self.random.random_range(0..12) {
            0 | 1 => {
                self.crash(index);
                self.machines[index].restart_at = until;
            }
            2 => self.machines[index].paused_until = until,
            3 => self.cut_links.extend(others.into_iter().map(|other| (id, other))),
            4 => self.cut_links.extend(others.into_iter().map(|other| (other, id))),
            5..=8 => self.start_local_fault(index, LocalFault::DiskFull, PHASE_TIME),
            _ => {
                let fault = self.random_local_fault();
                self.start_local_fault(index, fault, PHASE_TIME);
            }
        }
    }

    fn write_and_transfer(&mut self, faulty: &[u64]) {
        self.is_quiet = false;
        for _ in 0..LOAD_TIME {
            if self.random.random_ratio(1, 20) {
                let (index, value) = (self.random_machine(), "x".repeat(LARGE_VALUE_BYTES));
                self.propose(index, Kind::Put(put("large".to_owned(), value, 0)), &[]);
            }
            if self.random.random_ratio(1, 400)
                && let Some(to) = faulty.choose(&mut self.random)
            {
                self.transfer_to(*to);
            }
            self.inject_heavy_entry();
            self.step();
        }
        self.is_quiet = true;
    }

    fn transfer_to(&mut self, to: u64) {
        let cannot_finish = !self.is_running(index_of(to)) && self.committed.voters().contains(&to);
        for index in 0..self.machines.len() {
            if let Some(process) = self.running_process(index).filter(|process| process.is_leader()) {
                process.handle.transfer_leadership(Some(MemberId(to)));
                self.coverage.count_many("transfer that cannot finish", cannot_finish.into());
            }
        }
    }

    fn stay_idle(&mut self, faulty: &[u64]) {
        // Turn off lease checkpoints. The simulation proposes them far more often than a server does, and they would
        // count as idle traffic.
        self.machines.iter_mut().for_each(|machine| machine.next_checkpoint = u64::MAX);
        self.idle_traffic = Some(BTreeMap::new());
        self.run_for(CATCH_UP_TIME);
        let (caught_up, elections_before) = (self.positions(), self.leaders.len());
        self.run_for(BACKOFF_TIME);
        self.idle_traffic = Some(BTreeMap::new());
        self.run_for(TRAFFIC_WINDOW);
        let elections = self.leaders.len() - elections_before;
        let is_stable = elections <= MAX_IDLE_ELECTIONS || !self.has_healthy_majority(faulty);
        assert!(is_stable, "seed {}: {elections} elections while idle: {}", self.seed, self.description());
        // An election or a late entry can cause any amount of traffic, so check the traffic only if neither occurred.
        // The tests require that this holds for most runs.
        if self.positions() == caught_up {
            self.check_idle_traffic(faulty);
        } else {
            self.coverage.count("idle minute with progress");
        }
        self.idle_traffic = None;
        self.machines.iter_mut().for_each(|machine| machine.next_checkpoint = 0);
    }

    pub(super) fn has_healthy_majority(&self, faulty: &[u64]) -> bool {
        let voters = self.committed.voters();
        voters.iter().filter(|id| !faulty.contains(id)).count() > voters.len() / 2
    }

    fn run_for(&mut self, units: u64) {
        (0..units).for_each(|_| self.step());
    }

    /// Returns the term and the applied index of each running process.
    fn positions(&self) -> Vec<(Term, LogIndex)> {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| (process.handle.status().term, process.applied().index)).collect()
    }
}
