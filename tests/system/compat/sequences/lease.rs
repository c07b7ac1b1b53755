//! Random lease requests. Leases live much longer than a program, so none expires during it.

use decklog::wire::etcdserverpb::{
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

    /// No lease, one of a few ids that programs choose, an id that the server chose, or an unknown id.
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
        // Times far apart, so that the order by remaining time does not depend on milliseconds.
        let ttl = self.pick(&[600, 6_000, 60_000, 9_000_000_000, 9_000_000_001, i64::MAX]);
        LeaseGrantRequest { ttl, id }
    }
}
