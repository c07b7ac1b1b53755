//! Decides which rescued keys are up to date. A key is *lost* if its latest value is known to be missing. It is
//! *unproven* if a missing write may have changed or deleted it. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::recovered::pair_of;
use super::report::RescueReport;
use crate::base::ids::FullRevision;
use crate::state::command::{AuthChange, Kind};
use crate::state::mvcc::{Error, KeyRange};
use crate::storage::StoredChange;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::log::auth_change::Kind as UserChange;

/// The latest known change to an existing key.
struct LatestChange {
    at: FullRevision,
    lease: i64,
    has_value: bool,
    /// Whether a WAL command that the rescue had to skip may have changed the key.
    may_have_changed: bool,
}

/// What is known about each key, and what lost writes may have changed.
#[derive(Default)]
pub(super) struct KeyLedger {
    keys: BTreeMap<Bytes, LatestChange>,
    /// The revision before which changes to unknown keys may be missing. A key that was last written before it may
    /// therefore be outdated.
    unknown_before: Option<FullRevision>,
    /// The keys that may have been created by WAL commands that the rescue could not replay.
    created: BTreeSet<Bytes>,
    /// The leases that may have been revoked by WAL commands that the rescue could not replay.
    revoked: BTreeSet<i64>,
    has_unproven_leases: bool,
    has_unproven_users: bool,
}

impl KeyLedger {
    /// Records the next change, in revision order. `has_value` is false if the change's value is lost.
    pub fn add(&mut self, change: &StoredChange, has_value: bool) -> Result<(), Error> {
        let at = change.at;
        let pair = pair_of(change)?;
        // An empty key is not a real key, but the marker that `--bump-revision` writes.
        if change.tombstone || pair.key.is_empty() {
            self.keys.remove(&pair.key);
        } else {
            // Copy the key, because a `Bytes` slice would keep the whole store block in memory.
            let key = Bytes::copy_from_slice(&pair.key);
            self.keys.insert(key, LatestChange { at, lease: pair.lease, has_value, may_have_changed: false });
        }
        Ok(())
    }

    /// Records that changes to unknown keys are missing before revision `at`.
    pub fn add_unknown(&mut self, at: FullRevision) {
        self.unknown_before = self.unknown_before.max(Some(at));
    }

    /// Records that the latest write to any key, lease or user may be missing.
    pub fn mark_all_unproven(&mut self) {
        self.add_unknown(FullRevision::new(i64::MAX, 0));
        (self.has_unproven_leases, self.has_unproven_users) = (true, true);
    }

    pub fn has_unknown_changes(&self) -> bool {
        self.unknown_before.is_some()
    }

    pub fn has_key(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// Returns the IDs of the leases that keys are attached to.
    pub fn leases(&self) -> BTreeSet<i64> {
        self.keys.values().map(|latest| latest.lease).filter(|id| *id != 0).collect()
    }

    /// Checks whether replaying a command gives the same result as it originally did, despite the lost data. If changes
    /// to unknown keys are missing, even a deletion is uncertain, because it increments the revision only if it finds a
    /// key.
    pub fn is_certain(&self, command: &Kind) -> bool {
        match command {
            Kind::Put(put) => self.is_certain_put(put),
            Kind::Txn(txn) => !self.has_unknown_changes() && self.is_certain_txn(txn),
            Kind::DeleteRange(_) | Kind::LeaseRevoke(_) => !self.has_unknown_changes(),
            _ => true,
        }
    }

    /// Records everything that a command may have changed. Called for WAL commands that cannot be replayed.
    pub fn skip(&mut self, command: &Kind) {
        match command {
            Kind::Put(put) => self.skip_put(put),
            Kind::DeleteRange(delete) => self.mark_maybe_changed(&delete.key, &delete.range_end),
            Kind::Txn(txn) => self.skip_txn(txn),
            Kind::LeaseGrant(_) => self.has_unproven_leases = true,
            Kind::LeaseRevoke(revoke) => {
                self.has_unproven_leases = true;
                self.revoked.insert(revoke.id);
            }
            Kind::Auth(AuthChange { kind: Some(UserChange::Login(_)) }) => {}
            Kind::Auth(_) => self.has_unproven_users = true,
            _ => {}
        }
    }

    /// Classifies each key as lost, possibly outdated (unproven) or proven to be up to date, and adds the results to
    /// `report`.
    pub fn classify_keys(&self, report: &mut RescueReport) {
        report.lost_keys.extend(self.created.iter().cloned());
        for (key, latest) in &self.keys {
            if !latest.has_value {
                report.lost_keys.insert(key.clone());
            } else if latest.may_have_changed
                || Some(latest.at) < self.unknown_before
                || self.revoked.contains(&latest.lease)
            {
                report.unproven_keys.insert(key.clone());
            } else {
                report.proven_keys += 1;
            }
        }
        report.may_lack_other_keys = self.has_unknown_changes();
        (report.has_unproven_leases, report.has_unproven_users) =
            (self.has_unproven_leases, self.has_unproven_users);
    }

    fn is_certain_put(&self, put: &pb::PutRequest) -> bool {
        !(put.ignore_value || put.ignore_lease)
            || !self.has_unknown_changes() && self.has_values(&put.key, &Bytes::new())
    }

    fn is_certain_txn(&self, txn: &pb::TxnRequest) -> bool {
        let mut value_compares =
            txn.compare.iter().filter(|compare| compare.target() == pb::compare::CompareTarget::Value);
        value_compares.all(|compare| self.has_values(&compare.key, &compare.range_end))
            && requests(txn).all(|request| match request {
                Request::RequestPut(put) => self.is_certain_put(put),
                Request::RequestTxn(inner) => self.is_certain_txn(inner),
                Request::RequestRange(_) | Request::RequestDeleteRange(_) => true,
            })
    }

    fn has_values(&self, key: &Bytes, range_end: &Bytes) -> bool {
        self.keys.range(bounds(key, range_end)).all(|(_, latest)| latest.has_value)
    }

    fn skip_put(&mut self, put: &pb::PutRequest) {
        self.mark_maybe_changed(&put.key, &Bytes::new());
        if !self.has_key(&put.key) {
            self.created.insert(put.key.clone());
        }
    }

    fn skip_txn(&mut self, txn: &pb::TxnRequest) {
        for request in requests(txn) {
            match request {
                Request::RequestPut(put) => self.skip_put(put),
                Request::RequestDeleteRange(delete) => {
                    self.mark_maybe_changed(&delete.key, &delete.range_end)
                }
                Request::RequestTxn(inner) => self.skip_txn(inner),
                Request::RequestRange(_) => {}
            }
        }
    }

    fn mark_maybe_changed(&mut self, key: &Bytes, range_end: &Bytes) {
        self.keys.range_mut(bounds(key, range_end)).for_each(|(_, latest)| latest.may_have_changed = true);
    }
}

/// Returns the requests in a transaction's success and failure branches.
pub(super) fn requests(txn: &pb::TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref())
}

fn bounds(key: &Bytes, range_end: &Bytes) -> (Bound<Bytes>, Bound<Bytes>) {
    let end = match KeyRange::new(key, range_end) {
        KeyRange::One(key) => Bound::Included(key),
        KeyRange::Span(start, Some(end)) => Bound::Excluded(end.max(start)),
        KeyRange::Span(_, None) => Bound::Unbounded,
    };
    (Bound::Included(key.clone()), end)
}
