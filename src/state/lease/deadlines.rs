//! Tracks when each lease expires, for the leader. The replicated lease state is in `Leases`.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use super::Lease;
use crate::base::capacity::shrink_if_sparse;
use crate::base::ids::LeaseId;

#[derive(Default)]
pub(super) struct Deadlines {
    by_lease: HashMap<LeaseId, Instant>,
    by_deadline: BTreeSet<(Instant, LeaseId)>,
    /// Leases that have no deadline yet, because `apply` must not read the clock. The next `start` call sets their
    /// deadlines. A follower may never make that call, so `remove` must also delete from this map.
    unstarted: HashMap<LeaseId, ()>,
}

impl Deadlines {
    pub fn add(&mut self, id: LeaseId) {
        self.unstarted.insert(id, ());
    }

    pub fn add_all(&mut self, leases: &HashMap<LeaseId, Lease>) {
        self.unstarted.extend(leases.keys().map(|id| (*id, ())));
    }

    /// Replaces the deadlines of all leases, counting from `from`. Building the ordered set at once is several times
    /// faster than inserting each lease, and all lease requests wait meanwhile.
    pub fn restart(&mut self, leases: &HashMap<LeaseId, Lease>, from: Instant) {
        // The old deadlines are freed first, so that both are never in memory together.
        *self = Self::default();
        self.by_deadline = leases.iter().map(|(id, lease)| (from + lease.initial_ttl(), *id)).collect();
        self.by_lease = self.by_deadline.iter().map(|(deadline, id)| (*id, *deadline)).collect();
    }

    /// Sets the deadline of every lease that was added since the last call, counting from `now`.
    #[inline]
    pub fn start(&mut self, leases: &HashMap<LeaseId, Lease>, now: Instant) {
        for id in std::mem::take(&mut self.unstarted).into_keys() {
            if let Some(lease) = leases.get(&id) {
                self.set(id, now + lease.initial_ttl());
            }
        }
    }

    #[inline]
    pub fn set(&mut self, id: LeaseId, deadline: Instant) {
        if let Some(before) = self.by_lease.insert(id, deadline) {
            self.by_deadline.remove(&(before, id));
        }
        self.by_deadline.insert((deadline, id));
    }

    pub fn remove(&mut self, id: LeaseId) {
        if let Some(deadline) = self.by_lease.remove(&id) {
            self.by_deadline.remove(&(deadline, id));
        }
        self.unstarted.remove(&id);
        shrink_if_sparse(&mut self.by_lease);
        shrink_if_sparse(&mut self.unstarted);
    }

    #[inline]
    pub fn get(&self, id: LeaseId) -> Option<Instant> {
        self.by_lease.get(&id).copied()
    }

    pub fn in_order(&self) -> impl Iterator<Item = LeaseId> {
        self.by_deadline.iter().map(|(_, id)| *id)
    }

    pub fn due(&self, now: Instant) -> impl Iterator<Item = LeaseId> {
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Leases;
    use super::*;

    /// Revoked leases must free their memory both on the leader, where they have deadlines, and on a follower, where
    /// they are still waiting for one.
    #[test]
    fn revoked_leases_free_their_memory_on_every_member() {
        for is_leader in [false, true] {
            let (leases, ids) = (Leases::default(), (1..=20_000).map(LeaseId));
            ids.clone().for_each(|id| assert_eq!(leases.grant(id, 60), Ok(60)));
            if is_leader {
                assert_eq!(leases.due(Instant::now(), 1), []);
            }
            ids.skip(1).for_each(|id| assert_eq!(leases.revoke(id), Ok(Vec::new())));
            let inner = leases.0.lock();
            let Deadlines { by_lease, by_deadline, unstarted } = &inner.deadlines;
            assert_eq!((by_lease.len(), by_deadline.len() + unstarted.len()), (by_deadline.len(), 1));
            assert!(inner.leases.capacity() + by_lease.capacity() + unstarted.capacity() < 3000);
        }
    }
}
