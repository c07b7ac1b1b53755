//! Checks of linearizable reads, and of the cluster's state at the end of a run.

use super::clients::PendingRequest;
use super::{Machine, Process, Simulation, index_of};
use crate::wire::etcdserverpb as pb;

impl Simulation {
    /// Checks that a linearizable read is not stale, once its read barrier has completed.
    pub(super) fn check_read(&mut self, request: &PendingRequest, key: usize) {
        let Some(process) = &self.machines[request.machine].process else { return };
        self.coverage.count("read");
        let snapshot = process.reader.snapshot();
        let found = revision_of(process, key);
        let seed = self.seed;
        assert!(
            snapshot.revision().0 >= request.visible_revision,
            "seed {seed}: a read at a revision older than one that a member had applied, at {}: {}",
            self.machines[request.machine].id,
            self.description()
        );
        assert!(
            found >= request.key_revision,
            "seed {seed}: a stale read: revision {found} instead of at least {}",
            request.key_revision
        );
    }

    fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| self.committed.members.contains_key(&machine.id.0))
    }

    /// Returns whether all members are healthy and have applied every committed entry, one of them is the leader, and
    /// no request is pending.
    pub(super) fn is_in_sync(&self) -> bool {
        let index = self.committed.index();
        let has_all = |machine: &Machine| {
            machine.process.as_ref().is_some_and(|process| process.applied().index.0 == index)
                && machine.flush_done_at.is_none()
                && !self.is_unhealthy(index_of(machine.id.0))
        };
        let leads = |machine: &Machine| machine.process.as_ref().is_some_and(|process| process.is_leader());
        self.members().all(has_all) && self.members().any(leads) && self.requests.is_empty()
    }

    /// Returns whether all removed members have stopped. A machine whose membership has no current member is exempt,
    /// because it cannot learn of its removal.
    pub(super) fn removed_have_stopped(&self) -> bool {
        self.machines.iter().all(|machine| {
            let can_be_notified = machine.process.as_ref().is_some_and(|process| {
                process
                    .raft_membership()
                    .list()
                    .iter()
                    .any(|known| self.committed.members.contains_key(&known.id))
            });
            !self.committed.removed.contains(&machine.id.0) || machine.has_stopped || !can_be_notified
        })
    }

    pub(super) fn check_final_state(&mut self) {
        let seed = self.seed;
        let mut hash = None;
        for machine in self.members() {
            let process = machine.process.as_ref().expect("all members run");
            let found = process.hash();
            assert_eq!(
                *hash.get_or_insert(found),
                found,
                "seed {seed}: the key spaces of two members differ"
            );
            assert_eq!(
                process.reader.revision().0,
                self.committed.naive.revision(),
                "seed {seed}: wrong revision"
            );
            assert_eq!(process.leases.counts(), (0, 0), "seed {seed}: leases or their keys remain");
            let (in_raft, in_apply) = (process.raft_membership(), process.members.now());
            let expected: Vec<_> = self.committed.members.values().cloned().collect();
            assert_eq!(in_raft.list(), expected, "seed {seed}: the member list of raft");
            assert_eq!(in_apply.list(), expected, "seed {seed}: the member list of apply");
            let removed: Vec<_> = in_apply.removed().map(|id| id.0).collect();
            assert_eq!(
                removed,
                self.committed.removed.iter().copied().collect::<Vec<_>>(),
                "seed {seed}: removed ids"
            );
            let is_learner = self.committed.members[&machine.id.0].is_learner;
            assert_eq!(process.handle.status().is_learner, is_learner, "seed {seed}: learner or voter");
            for (key, revision) in self.key_revisions.iter().enumerate() {
                assert!(
                    revision_of(process, key) >= *revision,
                    "seed {seed}: an acknowledged write is missing"
                );
            }
        }
        self.check_watches();
    }
}

fn revision_of(process: &Process, key: usize) -> i64 {
    let request = pb::RangeRequest { key: format!("key-{key}").into(), ..pb::RangeRequest::default() };
    let result = process.reader.snapshot().range(&request).expect("no fault is injected here");
    result.pairs.first().map_or(0, |pair| pair.decode().expect("the pair is valid").mod_revision)
}
