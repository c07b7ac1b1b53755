//! The permission checks that etcd performs when it applies an entry. They are weaker than Decklog's, and depend on
//! etcd's patch version.

use bytes::Bytes;

use super::directory::has_valid_range;
use super::{Access, AuthError, Authorizer, Change, Operation};
use crate::base::ids::LeaseId;
use crate::state::command::etcd::EtcdPatch;
use crate::state::command::{AuthChange, Kind};
use crate::wire::etcdserverpb as pb;

impl Authorizer<'_> {
    /// Checks the permissions for a command as the given etcd version does.
    ///
    /// # Errors
    /// See `check`.
    pub(crate) fn check_as_etcd(&self, kind: &Kind, etcd: EtcdPatch) -> Result<(), AuthError> {
        match kind {
            _ if !self.users.is_enabled() => Ok(()),
            Kind::Txn(txn) => self.check_txn_as_etcd(txn, etcd),
            Kind::LeaseRevoke(revoke) if etcd.lets_admins_revoke_any_lease() => {
                self.check_lease_keys(revoke.id, Access::Write)
            }
            Kind::LeaseRevoke(revoke) => {
                let keys = self.leases.keys(LeaseId(revoke.id));
                keys.iter().try_for_each(|key| self.keys(key, &Bytes::new(), Access::Write))
            }
            _ => super::check(self.users, self.leases, self.identity, kind),
        }
    }

    fn check_txn_as_etcd(&self, txn: &pb::TxnRequest, etcd: EtcdPatch) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.keys(&compare.key, &compare.range_end, Access::Read)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
            Some(Operation::RequestRange(range)) => self.keys(&range.key, &range.range_end, Access::Read),
            Some(Operation::RequestPut(put)) if etcd.fully_checks_txn_puts() => self.put(put),
            Some(Operation::RequestPut(put)) => self.keys(&put.key, &Bytes::new(), Access::Write),
            Some(Operation::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Operation::RequestTxn(nested)) if etcd.checks_nested_permissions() => {
                self.check_txn_as_etcd(nested, etcd)
            }
            Some(Operation::RequestTxn(_)) | None => Ok(()),
        })
    }
}

/// Checks whether a transaction contains a range whose end is not after its start. Whether etcd permits such a range
/// depends on the shape of its permission interval tree, which Decklog cannot know.
pub(crate) fn has_empty_range(txn: &pb::TxnRequest) -> bool {
    let is_empty = |key: &Bytes, end: &Bytes| !end.is_empty() && end.as_ref() != [0] && end <= key;
    txn.compare.iter().any(|compare| is_empty(&compare.key, &compare.range_end))
        || txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
            Some(Operation::RequestRange(range)) => is_empty(&range.key, &range.range_end),
            Some(Operation::RequestDeleteRange(delete)) => is_empty(&delete.key, &delete.range_end),
            Some(Operation::RequestTxn(nested)) => has_empty_range(nested),
            Some(Operation::RequestPut(_)) | None => false,
        })
}

/// Checks whether a command grants a permission with an empty key or an empty range.
pub(crate) fn grants_empty_range(kind: &Kind) -> bool {
    let Kind::Auth(AuthChange { kind: Some(Change::GrantPermission(request)) }) = kind else { return false };
    request.perm.as_ref().is_some_and(|permission| !has_valid_range(permission))
}
