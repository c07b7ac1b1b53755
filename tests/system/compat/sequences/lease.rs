//! Random lease requests. TTLs are much longer than an operation sequence, so no lease expires during one.

use decklog::internal::wire::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};

use super::{Generator, SERVER_CHOSEN, Step};

impl Generator {
    pub fn lease_step(&mut self) -> Step {
        match self.below(10) {
            0..4 => Step::LeaseGrant(self.lease_grant()),
            4 | 5 => Step::LeaseRevoke(LeaseRevokeRequest { id: self.lease_id() }),
            6 | 7 => {
                Step::LeaseTimeToLive(LeaseTimeToLiveRequest { id: self.lease_id(), keys: self.one_in(2) })
            }
            8 => Step::LeaseKeepAlive(LeaseKeepAliveRequest { id: self.lease_id() }),
            _ => Step::LeaseLeases(LeaseLeasesRequest {}),
        }
    }

    /// Picks a lease ID: none, one of the few that sequences request, one that the server chose, or an unknown one.
    pub fn lease_id(&mut self) -> i64 {
        match self.below(12) {
            0 => 0,
            1 => self.pick(&[i64::MAX, i64::MIN, 404]),
            2..4 => SERVER_CHOSEN + i64::from(self.below(2)),
            4 => -7,
            _ => self.pick(&[101, 102, 103]),
        }
    }

    fn lease_grant(&mut self) -> LeaseGrantRequest {
        let id = match self.below(8) {
            0 => 0,
            1 => -7,
            _ => self.pick(&[101, 102, 103]),
        };
        // The TTLs are far apart, so that the order of leases by remaining TTL does not depend on timing.
        let ttl = self.pick(&[600, 6_000, 60_000, 9_000_000_000, 9_000_000_001, i64::MAX]);
        LeaseGrantRequest { ttl, id }
    }
}
