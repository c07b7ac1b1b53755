//! Finds the TTLs of the leases that watched keys refer to. A watch shows neither grants nor revocations, and a client
//! may reuse a revoked lease's ID with another TTL. But a revocation deletes the lease's keys, so a TTL stays valid for
//! as long as one key, the lease's *witness*, remains attached.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::connection::Connection;
use super::error::SourceError;
use super::watch::WatchedRevision;
use crate::base::ids::{LeaseId, Revision};
use crate::state::lease::StoredLease;
use crate::storage::TableWrite;
use crate::wire::etcdserverpb::LeaseTimeToLiveRequest;

const CONCURRENT_LOOKUPS: usize = 32;
/// The TTL in seconds that is saved for a lease that ended before its lookup. The deletions of its keys follow.
const ENDED_LEASE_TTL: i64 = 60;

/// The leases whose current TTL is in the change log. Its size is bounded by the number of live leases.
#[derive(Default)]
pub(super) struct KnownLeases {
    ids: HashSet<i64>,
    /// Maps the hash of one attached key of each lease to the lease's ID. A collision only causes another lookup.
    witnesses: HashMap<u64, i64>,
    hasher: RandomState,
}

impl KnownLeases {
    /// Returns the lease rows that must be recorded with `batch`, each with the revision of the put that needs it.
    pub async fn rows_for(
        &mut self,
        batch: &[WatchedRevision],
        connection: &Connection,
    ) -> Result<Vec<(Revision, TableWrite)>, SourceError> {
        let changes = batch.iter().flat_map(|revision| &revision.changes);
        let new: Vec<_> = changes.filter(|change| self.is_new_after(&change.key, change.lease)).collect();
        let ids: BTreeSet<i64> = new.iter().map(|change| change.lease).collect();
        let lookups =
            stream::iter(ids).map(|id| look_up(connection, id)).buffer_unordered(CONCURRENT_LOOKUPS);
        let rows: HashMap<i64, TableWrite> = lookups.try_collect().await?;
        Ok(new.iter().map(|change| (change.stored.at.main, rows[&change.lease].clone())).collect())
    }

    /// Notes that `key` now has `lease`, which is 0 after a deletion. Returns whether that lease needs a lookup.
    fn is_new_after(&mut self, key: &[u8], lease: i64) -> bool {
        let key = self.hasher.hash_one(key);
        if let Some(&detached) = self.witnesses.get(&key).filter(|earlier| **earlier != lease) {
            self.witnesses.remove(&key);
            self.ids.remove(&detached);
        }
        let is_new = lease != 0 && self.ids.insert(lease);
        if is_new {
            self.witnesses.insert(key, lease);
        }
        is_new
    }
}

async fn look_up(connection: &Connection, id: i64) -> Result<(i64, TableWrite), SourceError> {
    let response = connection.call(LeaseTimeToLiveRequest { id, keys: false }).await?;
    connection.check_cluster(response.header.as_ref())?;
    let ttl = if response.granted_ttl > 0 { response.granted_ttl } else { ENDED_LEASE_TTL };
    Ok((id, StoredLease { id: LeaseId(id), ttl, remaining: 0 }.row()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_looked_up_again_once_it_may_have_been_revoked() {
        let mut known = KnownLeases::default();
        let steps = [
            ("a", 1, true),
            ("a", 1, false),
            ("b", 1, false),
            ("a", 0, false),
            ("c", 1, true),
            ("c", 2, true),
            ("d", 1, true),
            ("c", 0, false),
            ("d", 0, false),
        ];
        for (step, (key, lease, expected)) in steps.into_iter().enumerate() {
            assert_eq!(known.is_new_after(key.as_bytes(), lease), expected, "step {step}");
        }
        assert!(known.ids.is_empty() && known.witnesses.is_empty());
    }
}
