//! Leases: their replicated state (ID, TTL and keys), and the deadlines that the leader tracks. `apply` changes the
//! state, the lease service renews leases, and the expiry job queries for expired ones.
//!
//! Deadlines are not replicated. They are reset after a restart and on a new leader, but never so that a lease expires
//! earlier than promised. A *checkpoint* replicates a lease's remaining TTL, so that a reset does not restore the full
//! TTL.

mod checksum;
mod deadlines;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::base::capacity::shrink_if_sparse;
use crate::base::ids::{LeaseId, Term};
use crate::base::recent_checksums::RecentChecksums;
use crate::state::command::Rejection;
use crate::state::mvcc::LeasedKeys;
use crate::storage::{Error, Store, Table, TableWrite};
use deadlines::Deadlines;

/// The longest TTL that a client may request, in seconds.
pub const MAX_TTL: i64 = 9_000_000_000;
/// The TTL that marks a placeholder for a lease that keys refer to, but that does not exist in etcd. No client can
/// request this TTL.
pub(crate) const MISSING_TTL: i64 = MAX_TTL + 1;

/// All leases. Cheap to clone; all clones share one state. The state is behind a lock because `apply` writes it while
/// services read it. The lock is never held across an await.
#[derive(Clone, Default)]
pub struct Leases(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    leases: HashMap<LeaseId, Lease>,
    keys: LeasedKeys,
    /// The current checksum over all leases, which members compare to detect divergence. This field and its recent
    /// history in `checksums` are only valid once `start_checksums` has been called.
    checksum: u64,
    checksums: RecentChecksums,
    /// Changed rows of the lease table that `take_rows` has not yet returned for storing.
    rows: Vec<TableWrite>,
    deadlines: Deadlines,
    /// The last term in which this member, as the leader, reset all deadlines.
    deadlines_term: Term,
    /// For each lease ID, the number of checkpoints that this member has proposed but not yet applied. A pending
    /// checkpoint can outlive its lease, and then applies to a new lease with the same ID.
    pending_checkpoints: HashMap<LeaseId, u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Lease {
    /// The granted TTL in seconds.
    ttl: i64,
    /// The remaining TTL in seconds at the last checkpoint, or 0 if there is no checkpoint.
    remaining: i64,
}

/// A lease as stored in its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredLease {
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The remaining TTL in seconds at the last checkpoint, or 0 if there is no checkpoint.
    pub remaining: i64,
}

impl StoredLease {
    /// Decodes a row of the lease table. Returns `None` if the row is invalid.
    pub fn of_row(key: &[u8], value: &[u8]) -> Option<Self> {
        let (id, Lease { ttl, remaining }) = from_row(key, value)?;
        Some(Self { id, ttl, remaining })
    }

    pub fn row(self) -> TableWrite {
        let Self { id, ttl, remaining } = self;
        row(id, Some(&Lease { ttl, remaining }))
    }
}

/// The data for a LeaseTimeToLive response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// The remaining TTL in seconds, rounded down.
    pub remaining: i64,
    pub granted: i64,
    pub keys: Vec<Bytes>,
}

/// The result of renewing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewedLease {
    /// The seconds from now until the lease expires.
    pub ttl: i64,
    /// Whether a checkpoint with a shorter TTL is stored or has been proposed. It must be cleared before the client
    /// gets a response, or a new leader could expire the lease early.
    pub is_checkpointed: bool,
}

impl Leases {
    /// Loads the leases from `store`, and attaches `keys` to them. Fails on a disk error, an invalid row, or a key with
    /// an unknown lease.
    pub fn recover(store: &dyn Store, keys: LeasedKeys) -> Result<Self, Error> {
        let mut inner = Inner { keys, ..Inner::default() };
        let rows = store.table(Table::Lease)?;
        inner.leases.reserve(rows.len());
        for (key, value) in rows {
            let (id, lease) = from_row(&key, &value).ok_or_else(|| Error::Damaged {
                location: "the lease table".to_owned(),
                detail: format!("the row {key:02x?} has {} bytes", value.len()),
            })?;
            inner.leases.insert(id, lease);
        }
        inner.deadlines.add_all(&inner.leases);
        if let Some(id) = inner.keys.leases().filter(|id| !inner.leases.contains_key(id)).min() {
            let detail = format!("lease {id} of key {:?} is missing", inner.keys.keys(id)[0]);
            return Err(Error::Damaged { location: "the lease table".to_owned(), detail });
        }
        Ok(Self(Arc::new(Mutex::new(inner))))
    }

    pub fn exists(&self, id: LeaseId) -> bool {
        self.0.lock().leases.contains_key(&id)
    }

    pub(crate) fn granted_ttl(&self, id: LeaseId) -> Option<i64> {
        self.0.lock().leases.get(&id).map(|lease| lease.ttl)
    }

    /// Returns the sorted keys attached to a lease, or none if the lease is unknown.
    pub fn keys(&self, id: LeaseId) -> Vec<Bytes> {
        self.0.lock().keys.keys(id)
    }

    /// Creates a lease with a TTL in seconds, and returns that TTL.
    ///
    /// # Errors
    /// `LeaseTtlTooLarge`, `LeaseExists`; `LeaseNotFound` for the ID 0.
    pub fn grant(&self, id: LeaseId, ttl: i64) -> Result<i64, Rejection> {
        if id == LeaseId(0) {
            return Err(Rejection::LeaseNotFound);
        }
        if ttl > MAX_TTL {
            return Err(Rejection::LeaseTtlTooLarge);
        }
        let mut inner = self.0.lock();
        if inner.leases.contains_key(&id) {
            return Err(Rejection::LeaseExists);
        }
        let lease = Lease { ttl, ..Lease::default() };
        inner.rows.push(row(id, Some(&lease)));
        inner.leases.insert(id, lease);
        inner.deadlines.add(id);
        inner.checksum = inner.checksum.wrapping_add(checksum::contribution(id, ttl));
        Ok(ttl)
    }

    /// Removes a lease and returns its sorted keys.
    ///
    /// # Errors
    /// `LeaseNotFound`.
    pub fn revoke(&self, id: LeaseId) -> Result<Vec<Bytes>, Rejection> {
        let mut inner = self.0.lock();
        let lease = inner.leases.remove(&id).ok_or(Rejection::LeaseNotFound)?;
        inner.checksum = inner.checksum.wrapping_sub(checksum::contribution(id, lease.ttl));
        inner.rows.push(row(id, None));
        inner.deadlines.remove(id);
        shrink_if_sparse(&mut inner.leases);
        Ok(inner.keys.remove(id))
    }

    /// Attaches a key to an existing lease, and detaches it from any other. The ID 0 only detaches the key.
    pub fn attach(&self, key: &Bytes, id: LeaseId) {
        let mut inner = self.0.lock();
        assert!(id == LeaseId(0) || inner.leases.contains_key(&id), "the lease was checked");
        inner.keys.attach(key, id);
    }

    pub fn detach(&self, key: &Bytes) {
        self.0.lock().keys.attach(key, LeaseId(0));
    }

    /// Stores a lease's remaining TTL in seconds, for use after a restart or leader change. 0 clears the checkpoint,
    /// which restores the full TTL.
    pub fn checkpoint(&self, id: LeaseId, remaining: i64) {
        let mut inner = self.0.lock();
        if remaining != 0 {
            inner.remove_pending_checkpoint(id);
        }
        let Some(lease) = inner.leases.get_mut(&id) else {
            return;
        };
        lease.remaining = remaining.min(lease.ttl);
        let row = row(id, Some(lease));
        inner.rows.push(row);
    }

    pub(crate) fn clear_checkpoints(&self) {
        let stored =
            self.rows().into_iter().filter_map(|row| StoredLease::of_row(&row.key, row.value.as_ref()?));
        stored.filter(|lease| lease.remaining != 0).for_each(|lease| self.checkpoint(lease.id, 0));
    }

    /// Returns all leases as rows of the lease table, sorted by key.
    pub fn rows(&self) -> Vec<TableWrite> {
        let inner = self.0.lock();
        let mut rows: Vec<_> = inner.leases.iter().map(|(id, lease)| row(*id, Some(lease))).collect();
        rows.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        rows
    }

    /// Replaces all leases with those of a received snapshot, whose store already has their rows. All deadlines are
    /// reset. Pending checkpoints are forgotten: either the snapshot includes them, or they are from an old term and
    /// have no effect.
    pub fn replace(&self, other: &Self) {
        let Inner { leases, keys, deadlines, .. } = std::mem::take(&mut *other.0.lock());
        let inner = &mut *self.0.lock();
        (inner.leases, inner.keys, inner.deadlines) = (leases, keys, deadlines);
        inner.rows.clear();
        inner.pending_checkpoints.clear();
    }

    /// Returns the number of changed lease rows that `take_rows` has not yet returned for storing.
    pub(crate) fn changed_row_count(&self) -> usize {
        self.0.lock().rows.len()
    }

    /// Returns the rows of the lease table that have changed since the last call.
    pub fn take_rows(&self) -> Vec<TableWrite> {
        std::mem::take(&mut self.0.lock().rows)
    }

    /// Starts tracking deadlines as the leader of `term`. `applied` is the term of the last applied entry. The first
    /// successful call in a term resets every deadline. It adds `extension`, because the previous leader may have kept
    /// renewing leases for that long. It also forgets pending checkpoints, since those proposed in earlier terms can no
    /// longer take effect.
    ///
    /// Returns `false` until an entry of `term` has been applied. Before that, this member may not know that the
    /// previous leader cleared a checkpoint and promised more time, and could expire the lease early.
    pub fn lead(&self, term: Term, applied: Term, now: Instant, extension: Duration) -> bool {
        let inner = &mut *self.0.lock();
        if applied != term || term < inner.deadlines_term {
            return false;
        }
        if inner.deadlines_term == term {
            return true;
        }
        inner.deadlines_term = term;
        inner.pending_checkpoints.clear();
        inner.deadlines.restart(&inner.leases, now + extension);
        true
    }

    /// Returns the last term in which this member, as the leader, reset all lease deadlines.
    pub(crate) fn deadlines_term(&self) -> Term {
        self.0.lock().deadlines_term
    }

    /// Resets a lease's deadline to its full TTL. Returns `None` if the lease does not exist or has expired.
    pub fn renew(&self, id: LeaseId, now: Instant) -> Option<RenewedLease> {
        let inner = &mut *self.0.lock();
        let lease = inner.leases.get(&id)?;
        inner.deadlines.start(&inner.leases, now);
        if inner.deadlines.get(id)? <= now {
            return None;
        }
        inner.deadlines.set(id, now + seconds(lease.ttl));
        let is_checkpointed = lease.remaining != 0 || inner.pending_checkpoints.contains_key(&id);
        Some(RenewedLease { ttl: lease.ttl, is_checkpointed })
    }

    /// Returns a lease's granted and remaining TTL, and also its keys if `keys` is set.
    pub fn time_to_live(&self, id: LeaseId, keys: bool, now: Instant) -> Option<TimeToLive> {
        let inner = &mut *self.0.lock();
        let lease = inner.leases.get(&id)?;
        inner.deadlines.start(&inner.leases, now);
        let left = inner.deadlines.get(id)?.saturating_duration_since(now);
        let keys = if keys { inner.keys.keys(id) } else { Vec::new() };
        Some(TimeToLive { remaining: whole_seconds(left), granted: lease.ttl, keys })
    }

    /// Returns the IDs of all leases, sorted by deadline.
    pub fn list(&self, now: Instant) -> Vec<LeaseId> {
        let inner = &mut *self.0.lock();
        inner.deadlines.start(&inner.leases, now);
        inner.deadlines.in_order().collect()
    }

    /// Returns up to `limit` expired leases.
    pub fn due(&self, now: Instant, limit: usize) -> Vec<LeaseId> {
        let inner = &mut *self.0.lock();
        inner.deadlines.start(&inner.leases, now);
        inner.deadlines.due(now).take(limit).collect()
    }

    /// Returns the leases that need a checkpoint: those with a TTL above `interval` whose remaining time has dropped
    /// below their last checkpoint. The IDs are sorted, so that each store batch rewrites few pages.
    pub fn to_checkpoint(&self, now: Instant, interval: Duration) -> Vec<LeaseId> {
        let inner = &mut *self.0.lock();
        inner.deadlines.start(&inner.leases, now);
        let long = inner.leases.iter().filter(|(_, lease)| seconds(lease.ttl) > interval);
        let due = long.filter(|(id, _)| inner.seconds_to_checkpoint(**id, now).is_some());
        let mut ids: Vec<_> = due.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Passes the remaining seconds of the given leases to `propose`, which must propose a checkpoint without blocking.
    /// The lock is held meanwhile, so no renewal is missed: the checkpoint reflects an earlier renewal, and a later
    /// renewal sees that it must clear the checkpoint.
    pub fn propose_checkpoint<T>(
        &self,
        ids: &[LeaseId],
        now: Instant,
        propose: impl FnOnce(&[(LeaseId, i64)]) -> T,
    ) -> T {
        let inner = &mut *self.0.lock();
        let left: Vec<_> =
            ids.iter().filter_map(|id| Some((*id, inner.seconds_to_checkpoint(*id, now)?))).collect();
        for (id, _) in &left {
            *inner.pending_checkpoints.entry(*id).or_default() += 1;
        }
        propose(&left)
    }

    /// Forgets a proposed checkpoint that was rejected and will never be applied.
    pub fn checkpoint_refused(&self, ids: &[LeaseId]) {
        let inner = &mut *self.0.lock();
        ids.iter().for_each(|id| inner.remove_pending_checkpoint(*id));
    }

    /// Returns the number of leases, and the number of keys attached to them.
    pub fn counts(&self) -> (usize, usize) {
        let inner = self.0.lock();
        (inner.leases.len(), inner.keys.count())
    }
}

impl Inner {
    /// Returns a lease's remaining seconds if they are below its last checkpoint or, without one, below its full TTL.
    /// The result is rounded up, because a lease must not expire early.
    fn seconds_to_checkpoint(&self, id: LeaseId, now: Instant) -> Option<i64> {
        let lease = self.leases.get(&id)?;
        let left = self.deadlines.get(id)?.saturating_duration_since(now);
        let left = whole_seconds(left).saturating_add(1).min(lease.ttl);
        let checkpointed = if lease.remaining == 0 { lease.ttl } else { lease.remaining };
        (left < checkpointed).then_some(left)
    }

    fn remove_pending_checkpoint(&mut self, id: LeaseId) {
        if let Some(pending_checkpoints) = self.pending_checkpoints.get_mut(&id) {
            *pending_checkpoints -= 1;
            if *pending_checkpoints == 0 {
                self.pending_checkpoints.remove(&id);
            }
        }
    }
}

impl Lease {
    /// Returns the time for which the lease lives after a restart or leader change: its checkpoint if it has one, and
    /// otherwise its full TTL.
    fn initial_ttl(&self) -> Duration {
        seconds(if self.remaining > 0 { self.remaining } else { self.ttl })
    }
}

/// Converts seconds to a `Duration`, capped at `MAX_TTL` so that adding it to an `Instant` cannot overflow.
fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds.min(MAX_TTL)).unwrap_or(0))
}

fn whole_seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

/// Builds a lease's row. The key is the ID, and the value is the granted and the remaining TTL, all big-endian.
/// Attached keys are not stored here, because each key-value pair records its own lease.
fn row(id: LeaseId, lease: Option<&Lease>) -> TableWrite {
    let value = lease.map(|lease| {
        let mut value = lease.ttl.to_be_bytes().to_vec();
        value.extend_from_slice(&lease.remaining.to_be_bytes());
        value.into()
    });
    TableWrite { table: Table::Lease, key: Bytes::copy_from_slice(&id.0.to_be_bytes()), value }
}

fn from_row(key: &[u8], value: &[u8]) -> Option<(LeaseId, Lease)> {
    let id = i64::from_be_bytes(key.try_into().ok()?);
    let (ttl, remaining) = value.split_first_chunk::<8>()?;
    let remaining = i64::from_be_bytes(remaining.try_into().ok()?);
    Some((LeaseId(id), Lease { ttl: i64::from_be_bytes(*ttl), remaining }))
}
