//! The deadlines of leases, for the leader. The leases themselves are in `Leases`.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use super::Lease;
use crate::base::capacity::shrink_if_sparse;
use crate::base::ids::LeaseId;

#[derive(Default)]
pub(super) struct Deadlines {
    ends: HashMap<LeaseId, Instant>,
    order: BTreeSet<(Instant, LeaseId)>,
    /// Leases without a deadline yet, because `apply` has no clock. The next call of `start` sets it. A follower may
    /// never make that call, so a lease must also leave this map when it ends.
    unstarted: HashMap<LeaseId, ()>,
}

impl Deadlines {
    pub fn add(&mut self, id: LeaseId) {
        self.unstarted.insert(id, ());
    }

    /// Starts the time of every lease that was added since the last call.
    pub fn start(&mut self, leases: &HashMap<LeaseId, Lease>, now: Instant) {
        for id in std::mem::take(&mut self.unstarted).into_keys() {
            if let Some(lease) = leases.get(&id) {
                self.set(id, now + lease.initial_time());
            }
        }
    }

    pub fn set(&mut self, id: LeaseId, end: Instant) {
        if let Some(before) = self.ends.insert(id, end) {
            self.order.remove(&(before, id));
        }
        self.order.insert((end, id));
    }

    pub fn remove(&mut self, id: LeaseId) {
        if let Some(end) = self.ends.remove(&id) {
            self.order.remove(&(end, id));
        }
        self.unstarted.remove(&id);
        shrink_if_sparse(&mut self.ends);
        shrink_if_sparse(&mut self.unstarted);
    }

    pub fn of(&self, id: LeaseId) -> Option<Instant> {
        self.ends.get(&id).copied()
    }

    pub fn in_order(&self) -> impl Iterator<Item = LeaseId> {
        self.order.iter().map(|(_, id)| *id)
    }

    pub fn due(&self, now: Instant) -> impl Iterator<Item = LeaseId> {
        self.order.iter().take_while(move |(end, _)| *end <= now).map(|(_, id)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Leases;
    use super::*;

    /// Only a leader starts the deadlines.
    #[test]
    fn no_member_keeps_anything_of_an_ended_lease() {
        for is_leader in [false, true] {
            let (leases, ids) = (Leases::default(), (1..=20_000).map(LeaseId));
            ids.clone().for_each(|id| assert_eq!(leases.grant(id, 60), Ok(60)));
            if is_leader {
                assert_eq!(leases.due(Instant::now(), 1), []);
            }
            ids.skip(1).for_each(|id| assert_eq!(leases.revoke(id), Ok(Vec::new())));
            let inner = leases.0.lock();
            let Deadlines { ends, order, unstarted } = &inner.deadlines;
            assert_eq!((ends.len(), order.len() + unstarted.len()), (order.len(), 1));
            assert!(inner.leases.capacity() + ends.capacity() + unstarted.capacity() < 3000);
        }
    }
}
