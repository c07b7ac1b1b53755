//! The leases that implement the TTLs of v2 nodes. Each lease belongs to one node.
//!
//! A write that repeats a node's TTL renews its lease, which needs no proposal. The renewal precedes the write, because
//! the node could otherwise expire before the time that the write records.

use bytes::Bytes;

use super::V2Api;
use super::access::V2User;
use super::error::V2Error;
use super::expiry::timer_key;
use super::node::{NodePath, now_millis};
use super::txn::has_lease;
use super::write::Plan;
use crate::base::ids::LeaseId;
use crate::state::mvcc::Snapshot;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::lease_server::Lease;

/// A write that enlarges a node by more than this gets a new lease, because a size limit or a prefix quota may refuse
/// it after the renewal.
const MAX_GROWTH_BYTES: usize = 512;

/// The TTL of a node that is about to be written. The default is no TTL.
#[derive(Clone, Copy, Default)]
pub(super) struct NodeTtl {
    pub lease: i64,
    /// The earliest possible expiry, as Unix time in milliseconds.
    pub expires_millis: Option<i64>,
}

impl V2Api {
    /// Restarts the TTL of the existing node at `path` for the write `plan`. Keeps the node's lease if possible, and
    /// then adds a comparison to the plan.
    pub(super) async fn restart_ttl(
        &self,
        user: &V2User,
        path: &NodePath,
        plan: &mut Plan,
        seconds: i64,
    ) -> Result<NodeTtl, V2Error> {
        let key = if plan.is_dir { timer_key(path) } else { path.file_key() };
        let expires_millis = Some(expiry_after(seconds));
        if let Some(lease) = self.renewable_lease(&key, plan, seconds)?
            && self.lease.leader.renew_all(&[lease]).await? != [0]
        {
            // A writer that replaces the lease also revokes it. If this write attached the lease again in between, the
            // revocation would delete the node.
            plan.compares.push(has_lease(key, lease.0));
            return Ok(NodeTtl { lease: lease.0, expires_millis });
        }
        self.grant_ttl(user, seconds).await
    }

    /// Returns the lease of `key`, if it has a TTL of `seconds` and no other keys. Returns none for a write that is
    /// likely to be refused, because a client that repeated such a write would keep the old node alive.
    fn renewable_lease(&self, key: &Bytes, plan: &Plan, seconds: i64) -> Result<Option<LeaseId>, V2Error> {
        let alarms = [pb::AlarmType::Nospace, pb::AlarmType::Corrupt];
        let has_alarm = alarms.into_iter().any(|alarm| self.kv.quota.alarms.is_active(alarm));
        if has_alarm || self.kv.consensus.progress().is_standby() {
            return Ok(None);
        }
        let read = |snapshot: &Snapshot| snapshot.load(snapshot.locate(key, 0)?);
        let Some(pair) = self.kv.reader.read(self.kv.reader.snapshot(), read)?.pop() else { return Ok(None) };
        let (lease, leases) = (LeaseId(pair.lease), &self.lease.leases);
        let is_renewable = leases.granted_ttl(lease) == Some(seconds.max(self.lease.min_ttl))
            && plan.stored.encode().len() <= pair.value.len() + MAX_GROWTH_BYTES
            && leases.keys(lease) == std::slice::from_ref(key);
        Ok(is_renewable.then_some(lease))
    }

    pub(super) async fn grant_ttl(&self, user: &V2User, seconds: i64) -> Result<NodeTtl, V2Error> {
        let expires_millis = Some(expiry_after(seconds));
        let granted =
            self.lease.lease_grant(user.request(pb::LeaseGrantRequest { id: 0, ttl: seconds })).await?;
        Ok(NodeTtl { lease: granted.into_inner().id, expires_millis })
    }

    /// Revokes a lease in the background if no key is attached to it. Without this, every change of a node's TTL would
    /// leave a lease behind until that lease expires.
    pub(super) fn revoke_unused_lease(&self, user: &V2User, id: i64) {
        if id == 0 || !self.lease.leases.keys(LeaseId(id)).is_empty() {
            return;
        }
        let (service, request) = (self.lease.clone(), user.request(pb::LeaseRevokeRequest { id }));
        tokio::spawn(async move {
            if let Err(status) = service.lease_revoke(request).await {
                tracing::debug!(%status, "cannot revoke the old lease of a v2 key; it will expire \
                                          automatically");
            }
        });
    }
}

fn expiry_after(seconds: i64) -> i64 {
    now_millis().saturating_add(seconds * 1000)
}
