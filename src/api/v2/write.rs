//! Writes and deletions of v2 nodes. Each looks up its path, and then runs one transaction whose comparisons verify
//! that the lookup is still valid. If a comparison fails, the operation starts over.

use bytes::Bytes;

use super::V2Api;
use super::access::{NodePermissions, V2User};
use super::error::{V2Error, V2Fault};
use super::expiry::{delete_directory, set_timer};
use super::node::{KEYS, NodeAction, NodeEvent, NodePath, StoredNode, TreeNode, now_millis};
use super::read::{Lookup, file_bytes};
use super::request::NodeChange;
use super::txn::{TxnResult, after, delete, exists, is_absent, modified_at, modified_before, put, range};
use crate::base::budget::{Lane, SMALL_BYTES};
use crate::base::ids::LeaseId;
use crate::client_error::ClientError;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::lease_server::Lease;

/// A key that is written together with every in-order key (a node created by POST, whose name the server generates).
/// Comparing its revision ensures that the generated names increase in the order of the writes.
const SEQUENCE: &str = "/v2/sequence";
/// A key that records the v2 action of a deletion, such as `compareAndDelete`, in the same revision. It is written only
/// if the action differs from the one that `wait=true` clients would infer from the deleted node.
pub(super) const DELETION_MARKER: &str = crate::api::rpc::V2_DELETION_MARKER;

/// The transaction for a v2 write, which is valid as long as the state seen when its path was looked up still holds.
#[derive(Default)]
struct Plan {
    compares: Vec<pb::Compare>,
    /// The operations on keys other than the node's own.
    operations: Vec<pb::RequestOp>,
    is_dir: bool,
    stored: StoredNode,
}

impl V2Api {
    pub(super) async fn change(
        &self,
        user: &V2User,
        path: &NodePath,
        change: &NodeChange,
    ) -> Result<NodeEvent, V2Error> {
        if let Some(event) = self.attempt(user, path, change).await? {
            return Ok(event);
        }
        let retries = async {
            let _retry_guard = self.retries.lock().await;
            loop {
                if let Some(event) = self.attempt(user, path, change).await? {
                    return Ok(event);
                }
            }
        };
        let retried = tokio::time::timeout(self.kv.consensus.request_timeout(), retries).await;
        retried.unwrap_or_else(|_elapsed| Err(ClientError::Timeout.into()))
    }

    /// Makes one attempt at a change. Returns `None` if it lost a race with another writer and must be retried.
    async fn attempt(
        &self,
        user: &V2User,
        path: &NodePath,
        change: &NodeChange,
    ) -> Result<Option<NodeEvent>, V2Error> {
        self.barrier().await?;
        // The response repeats the old and the new value, so wait until such a response fits. The memory is not kept,
        // because the write may have to wait for pools that come earlier in the order.
        let response_bytes = file_bytes(&self.kv.reader.snapshot(), path) + change.value.len();
        if response_bytes > SMALL_BYTES {
            drop(user.account.take(Lane::Responses, response_bytes).await?);
        }
        let next_index = self.kv.reader.revision().0 + 1;
        let path = if change.is_in_order {
            NodePath::parse(&format!("{path}/{next_index:020}"))?
        } else {
            path.clone()
        };
        let permissions = user.may_change(&path)?;
        let (found, index) = self.look_up(user, &path, 0)?;
        // Another writer may have taken the name that was generated for this in-order key since it was chosen.
        if change.is_in_order && index >= next_index && matches!(found, Lookup::Found(_)) {
            return Ok(None);
        }
        if path.is_root() && change.action != NodeAction::CompareAndDelete {
            return Err(V2Fault::RootReadOnly.at(index, "/"));
        }
        if let Lookup::Found(node) = &found {
            permissions.check(node.dir)?;
        }
        if matches!(change.action, NodeAction::Delete | NodeAction::CompareAndDelete) {
            return self.delete(user, found.node(index)?, change, index).await;
        }
        let mut plan = plan(&path, found, change, (permissions, index))?;
        if change.is_in_order {
            plan.compares.push(modified_before(SEQUENCE.into(), next_index));
            plan.operations.push(put(SEQUENCE.into(), Bytes::new(), 0));
        }
        self.write(user, path, plan, change.ttl).await
    }

    async fn write(
        &self,
        user: &V2User,
        path: NodePath,
        plan: Plan,
        ttl: Option<i64>,
    ) -> Result<Option<NodeEvent>, V2Error> {
        let Plan { compares, mut operations, is_dir, mut stored } = plan;
        let mut lease = 0;
        if let Some(ttl) = ttl {
            stored.expires_millis = Some(now_millis().saturating_add(ttl * 1000));
            lease = self
                .lease
                .lease_grant(user.request(pb::LeaseGrantRequest { id: 0, ttl }))
                .await?
                .into_inner()
                .id;
        }
        operations.push(put(path.key(is_dir), stored.encode(), if is_dir { 0 } else { lease }));
        if is_dir {
            operations.extend(set_timer(&path, lease));
        }
        // After an error that is not matched below, the write may still be applied, so its lease must not be revoked.
        let result = match self.txn(user, compares, operations).await {
            Err(error) if error.is(ClientError::LeaseNotFound) => return Ok(None),
            // A prefix quota has rejected the write, so revoke the lease for its TTL. If the lease stayed, a writer
            // that is over its quota could still fill the store with leases.
            Err(error) if error.is_prefix_refusal() => {
                self.revoke_unused_lease(user, lease);
                return Err(error);
            }
            result => result?,
        };
        if !result.succeeded {
            self.revoke_unused_lease(user, lease);
            return Ok(None);
        }
        self.revoke_replaced_leases(user, &result);
        let (action, prev_node) = (stored.action, result.pairs.iter().find_map(TreeNode::of));
        let node = TreeNode::new(path, is_dir, stored, result.index);
        Ok(Some(NodeEvent { action, node: Some(node), prev_node, index: result.index }))
    }

    async fn delete(
        &self,
        user: &V2User,
        old: TreeNode,
        change: &NodeChange,
        index: i64,
    ) -> Result<Option<NodeEvent>, V2Error> {
        if change.action == NodeAction::CompareAndDelete {
            compare(&old, change, index)?;
        }
        if old.dir && !change.is_dir && !change.is_recursive {
            return Err(V2Fault::NotFile.at(index, old.key));
        }
        let mut compares = vec![modified_at(old.key.key(old.dir), old.modified_index)];
        if old.dir && !change.is_recursive {
            let (dir_key, range_end) = old.key.subtree(KEYS);
            let children =
                pb::RangeRequest { count_only: true, ..range((after(&dir_key), range_end.clone())) };
            let children = self.read(user, [children]).await?;
            if children.counts != [0] {
                return Err(V2Fault::DirectoryNotEmpty.at(children.index, old.key));
            }
            compares.push(pb::Compare { range_end, ..is_absent(after(&dir_key)) });
        }
        let mut operations =
            if old.dir { delete_directory(&old.key) } else { vec![delete(old.key.file_key())] };
        if change.action != old.default_deletion_action() {
            operations.push(put(
                DELETION_MARKER.into(),
                StoredNode { action: change.action, ..StoredNode::default() }.encode(),
                0,
            ));
        }
        let result = self.txn(user, compares, operations).await?;
        self.revoke_replaced_leases(user, &result);
        Ok(result.succeeded.then(|| NodeEvent::deletion(change.action, old, result.index)))
    }

    fn revoke_replaced_leases(&self, user: &V2User, result: &TxnResult) {
        result.pairs.iter().for_each(|pair| self.revoke_unused_lease(user, pair.lease));
    }

    /// Revokes a lease in the background if no key is attached to it. Without this, every refresh of a node's TTL would
    /// leave a lease behind until that lease expires.
    fn revoke_unused_lease(&self, user: &V2User, id: i64) {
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

fn plan(
    path: &NodePath,
    found: Lookup,
    change: &NodeChange,
    (permissions, index): (NodePermissions, i64),
) -> Result<Plan, V2Error> {
    let NodeChange { action, is_dir, is_refresh, .. } = *change;
    let replaces = matches!(action, NodeAction::Set | NodeAction::Create);
    if replaces {
        permissions.check(is_dir)?;
    }
    let value = if replaces && is_dir { String::new() } else { change.value.clone() };
    let stored = StoredNode { action, value, is_silent: is_refresh, ..StoredNode::default() };
    let mut plan = Plan { is_dir, stored, ..Plan::default() };
    // A plain `set` does not depend on the old file, so concurrent writers of one key never have to retry.
    let is_blind = action == NodeAction::Set && !is_dir && !is_refresh;
    let old = match found {
        Lookup::Missing(first) if replaces && !is_refresh => {
            plan.compares = is_not_directory(&first);
            if !is_blind || first != *path {
                plan.compares.push(is_absent(first.file_key()));
            }
            let parent = StoredNode { is_silent: true, ..StoredNode::default() }.encode();
            let missing = path.levels().skip(first.depth() - 1).filter(|level| level != path);
            plan.operations.extend(missing.map(|level| put(level.dir_key(), parent.clone(), 0)));
            return Ok(plan);
        }
        found => found.node(index)?,
    };
    match action {
        NodeAction::Create => return Err(V2Fault::KeyExists.at(index, path)),
        NodeAction::CompareAndSwap => compare(&old, change, index)?,
        _ if old.dir && (replaces || !change.value.is_empty()) => {
            return Err(V2Fault::NotFile.at(index, path));
        }
        _ => {}
    }
    plan.compares = if is_blind {
        is_not_directory(path)
    } else {
        vec![modified_at(path.key(old.dir), old.modified_index)]
    };
    if !replaces {
        (plan.is_dir, plan.stored.created) = (old.dir, Some(old.created_index));
    } else if is_dir {
        plan.operations.push(delete(path.file_key()));
    }
    if is_refresh && !plan.is_dir {
        plan.stored.value = old.value.unwrap_or_default();
    }
    Ok(plan)
}

/// Returns comparisons that hold if `path` is not a directory and its parent is one.
fn is_not_directory(path: &NodePath) -> Vec<pb::Compare> {
    let parent = Some(path.parent()).filter(|parent| !parent.is_root());
    parent.map(|parent| exists(parent.dir_key())).into_iter().chain([is_absent(path.dir_key())]).collect()
}

/// Checks the `prevValue` and `prevIndex` conditions against the existing node.
fn compare(old: &TreeNode, change: &NodeChange, index: i64) -> Result<(), V2Error> {
    let Some(value) = &old.value else { return Err(V2Fault::NotFile.at(index, &old.key)) };
    let mut differences = Vec::new();
    if let Some(expected) = change.prev_value.as_ref().filter(|expected| *expected != value) {
        differences.push(format!("[{expected} != {value}]"));
    }
    if change.prev_index != 0 && change.prev_index != old.modified_index.unsigned_abs() {
        differences.push(format!("[{} != {}]", change.prev_index, old.modified_index));
    }
    if differences.is_empty() { Ok(()) } else { Err(V2Fault::CompareFailed.at(index, differences.join(" "))) }
}
