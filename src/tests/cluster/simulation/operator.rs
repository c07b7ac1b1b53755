//! A simulated operator who changes the membership at random times. The changes can be concurrent, unwise or invalid.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::clients::PendingCall;
use super::local_faults::LocalFault;
use super::{Machine, Simulation, index_of, member};
use crate::state::command::MemberChange;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::member_change::Kind as Change;

const MAX_MEMBERS: usize = 6;
/// The maximum number of member IDs in one run, including those of removed members.
pub(super) const MAX_IDS: usize = 9;
/// The percentage of the leader's raft log that a learner must have to be ready for promotion.
const READY_PERCENT: u64 = 90;

impl Simulation {
    /// Sends up to two random membership changes to a member that considers itself the leader.
    pub(super) fn change_members(&mut self) {
        let indexes = 0..self.machines.len();
        let leads =
            |index: &usize| self.idle_loop(*index).is_some_and(|consensus| consensus.node().is_leader());
        let leading: Vec<_> = indexes.filter(leads).collect();
        let Some(index) = leading.choose(&mut self.random).copied() else { return };
        for _ in 0..self.random.random_range(1..3) {
            let Some(kind) = self.random_change(index) else { continue };
            let max_learners = Some(self.random.random_range(1..3));
            let change = MemberChange { kind: Some(kind), max_learners, rejoins: false };
            self.send_request(index, 0, |process| PendingCall::Change {
                call: process.propose_change(change),
            });
        }
        self.run_machine(index);
    }

    /// While the leader's `apply` lags, sometimes removes the only other voter, and then reads at the leader once it is
    /// the sole voter. The removed member may have acknowledged writes that the leader has not applied, so the read
    /// could be stale. Random membership changes would rarely produce this case.
    pub(super) fn remove_peer_of_lagging_leader(&mut self) {
        let Some(leader) = self.leaders.last_key_value().map(|(_, leader)| leader.0) else { return };
        let index = index_of(leader);
        if !self.has_local_fault(index, LocalFault::delays_apply) || !self.random.random_ratio(1, 10) {
            return;
        }
        let Some(mut others) = self.running_process(index).map(|running| running.raft_membership().voters())
        else {
            return;
        };
        others.retain(|id| *id != leader);
        match others[..] {
            [] => self.read(index),
            [other] if self.random.random_ratio(1, 15) => {
                let change =
                    MemberChange { kind: Some(Change::Remove(other)), max_learners: None, rejoins: false };
                self.send_request(index, 0, |process| PendingCall::Change {
                    call: process.propose_change(change),
                });
            }
            _ => {}
        }
    }

    fn random_change(&mut self, leader: usize) -> Option<Change> {
        let known: Vec<pb::Member> = self.committed.members.values().cloned().collect();
        let any_id = known.choose(&mut self.random)?.id;
        let url = self.random.random_range(1..1000);
        match self.random.random_range(0..12) {
            0..=4 if known.len() < MAX_MEMBERS && self.machines.len() < MAX_IDS => {
                let is_learner = self.random.random();
                Some(Change::Add(self.add_machine(is_learner)))
            }
            0..=2 => Some(Change::Remove(any_id)),
            3 | 4 if known.len() > 2 => Some(Change::Remove(self.machines[leader].id.0)),
            5..=8 => {
                let learners: Vec<_> = known.iter().filter(|member| member.is_learner).collect();
                let learner = learners.choose(&mut self.random)?.id;
                let process = self.machines[leader].process.as_mut()?;
                let percent = process.node().percent_of_log(crate::base::ids::MemberId(learner));
                percent.is_some_and(|percent| percent >= READY_PERCENT).then_some(Change::Promote(learner))
            }
            9 => Some(Change::Promote(any_id)),
            10 => {
                // Sometimes use another member's peer URL, so that the update is rejected.
                let owner = if self.random.random() { any_id } else { known[0].id };
                let url = member(owner, if self.random.random() { url } else { 0 }, false);
                Some(Change::Update(pb::Member { id: any_id, ..url }))
            }
            _ => {
                let id = self.committed.removed.iter().next().copied().unwrap_or(any_id);
                Some(Change::Add(member(id, url, false)))
            }
        }
    }

    /// Creates a machine for a new member, and returns that member. The machine starts only after the member's addition
    /// has been applied.
    fn add_machine(&mut self, is_learner: bool) -> pb::Member {
        let id = self.machines.len() as u64 + 1;
        let mut machine = Machine::new(id, &mut self.random);
        machine.restart_at = u64::MAX;
        machine.existing_members = Some(std::collections::BTreeSet::new());
        self.machines.push(machine);
        member(id, 0, is_learner)
    }

    /// Updates the simulation after a membership change was applied, for example by scheduling the startup of an added
    /// member.
    pub(super) fn track_member_change(&mut self, change: &MemberChange) {
        match change.kind.as_ref().expect("each change has a kind") {
            Change::Add(member) => {
                self.coverage.count(if member.is_learner { "learner added" } else { "voter added" });
                let restart_at = self.now + self.random.random_range(1..200);
                let machine = &mut self.machines[index_of(member.id)];
                assert_eq!(machine.start_count, 0, "seed {}: id {} is reused", self.seed, member.id);
                // The new member discovers the current members when it starts.
                machine.existing_members = Some(self.committed.members.keys().copied().collect());
                machine.restart_at = restart_at;
            }
            Change::Remove(_) => self.coverage.count("removed"),
            Change::Promote(_) => self.coverage.count("promoted"),
            Change::Update(_) => self.coverage.count("updated"),
            Change::Mixed(_) => self.coverage.count("mixed or unmixed"),
        }
    }
}
