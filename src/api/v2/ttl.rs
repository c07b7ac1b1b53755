//! The leases that implement the TTLs of v2 nodes. Each lease belongs to one node.

use super::V2Api;
use super::access::V2User;
use super::error::V2Error;
use super::node::now_millis;
use crate::base::ids::LeaseId;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::lease_server::Lease;

/// The TTL of a node that is about to be written. The default is no TTL.
#[derive(Clone, Copy, Default)]
pub(super) struct NodeTtl {
    pub lease: i64,
    /// The earliest possible expiry, as Unix time in milliseconds.
    pub expires_millis: Option<i64>,
}

impl V2Api {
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
