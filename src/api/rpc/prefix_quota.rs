//! Rejects writes that would take a key prefix over its quota. The member that receives a write checks it before
//! proposing, so the raft log and `apply` are unaware of prefix quotas. As a consequence, concurrent writes can
//! together exceed a limit.

use std::collections::BTreeMap;

use prost::Message;
use tonic::Status;

use super::{KvService, validate};
use crate::base::prefix;
use crate::base::prefix_quota::{PrefixQuotas, QuotaLimit, QuotaUnit, REFUSAL};
use crate::base::recent_warnings::RecentWarnings;
use crate::state::command::Kind;
use crate::state::mvcc::Snapshot;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request as Operation;

/// A write may grow an existing value by this many bytes even if its prefix quota is full, because Kubernetes adds
/// fields to an object before it can delete it.
const FREE_GROWTH_BYTES: usize = 1 << 10;
/// A small key in which some v2 API deletions record their v2 action for watchers. Quota checks treat it as already
/// existing, so that those deletions succeed at a full quota.
pub(crate) const V2_DELETION_MARKER: &str = "/v2/deletion";
/// The maximum length of a prefix in errors and warnings. Clients choose the names of child prefixes, and an error must
/// fit in the response headers.
const MAX_SHOWN_BYTES: usize = 200;
const WARNING_PERCENT: u64 = 80;

static NEARLY_FULL: RecentWarnings<Vec<u8>> = RecentWarnings::new();
static FULL: RecentWarnings<Vec<u8>> = RecentWarnings::new();

/// How much a write adds to each quota, in the unit of that quota's limit. Quotas to which the write adds nothing have
/// no entry.
type QuotaGrowth<'a> = BTreeMap<(&'a [u8], QuotaLimit), u64>;

impl KvService {
    /// Checks the prefix quotas, and then the storage quota. In the opposite order, a write that its prefix quota
    /// rejects could still raise the NOSPACE alarm for all clients.
    pub(super) async fn check_all_quotas(&self, quotas: &PrefixQuotas, kind: &Kind) -> Result<(), Status> {
        let cost = match kind {
            Kind::Put(put) => validate::put_cost(put),
            Kind::Txn(txn) => validate::txn_cost(txn),
            _ => return Ok(()),
        };
        let check = || exceeded_quota(&self.reader.snapshot(), quotas, kind);
        if check().is_some() {
            // Catch up with the leader and check the prefix quotas again before rejecting the write. A lagging member
            // may not have seen yet that the key exists, or that a deletion has freed space.
            self.barrier(false).await?;
            if let Some((prefix, quota)) = check() {
                self.metrics.prefix_quota_refusals.inc();
                let name = prefix::printable(prefix);
                if FULL.admit(prefix.to_vec()) {
                    tracing::warn!(prefix = name, %quota, "a prefix has reached its quota: delete keys, or raise --prefix-quota");
                }
                return Err(Status::resource_exhausted(format!(
                    "decklog: the prefix \"{name}\" {REFUSAL} {quota}"
                )));
            }
        }
        self.quota.check(cost).await
    }
}

/// Returns the first quota that a write would exceed, with its prefix truncated for messages. Logs a warning for quotas
/// that the write nearly fills.
fn exceeded_quota<'a>(
    snapshot: &Snapshot,
    quotas: &'a PrefixQuotas,
    kind: &'a Kind,
) -> Option<(&'a [u8], QuotaLimit)> {
    let growth = match kind {
        Kind::Put(put) => growth_by_put(snapshot, quotas, put),
        Kind::Txn(txn) => growth_by_txn(snapshot, quotas, txn),
        _ => return None,
    };
    for ((prefix, quota), added) in growth {
        let used = snapshot.quota_usage(prefix, quota.unit) + added;
        let shown = &prefix[..prefix.len().min(MAX_SHOWN_BYTES)];
        if used > quota.amount {
            return Some((shown, quota));
        }
        let percent = used * 100 / quota.amount;
        if percent >= WARNING_PERCENT && NEARLY_FULL.admit(shown.to_vec()) {
            let prefix = prefix::printable(shown);
            tracing::warn!(
                prefix,
                percent,
                %quota,
                "a prefix is approaching its quota: delete keys, or raise --prefix-quota"
            );
        }
    }
    None
}

fn growth_by_put<'a>(
    snapshot: &Snapshot,
    quotas: &'a PrefixQuotas,
    put: &'a pb::PutRequest,
) -> QuotaGrowth<'a> {
    let mut limits = quotas.limits_of(&put.key).peekable();
    if limits.peek().is_none() || put.ignore_value {
        return QuotaGrowth::new();
    }
    let before = snapshot.pair_bytes(&put.key).or((put.key == V2_DELETION_MARKER).then_some(0));
    if before.is_some_and(|before| put.key.len() + put.value.len() <= before + FREE_GROWTH_BYTES) {
        return QuotaGrowth::new();
    }
    let (key, value, next) = (put.key.clone(), put.value.clone(), snapshot.revision().0.saturating_add(1));
    let pair =
        KeyValue { key, value, create_revision: next, mod_revision: next, version: 1, lease: put.lease };
    let added = |unit| match unit {
        QuotaUnit::Bytes => Some((pair.encoded_len() - before.unwrap_or(0)) as u64),
        QuotaUnit::Keys => before.is_none().then_some(1),
    };
    limits.filter_map(|(prefix, limit)| Some(((prefix, limit), added(limit.unit)?))).collect()
}

/// Returns how much a transaction adds to each quota. Only `apply` knows which branch will run, so each quota is
/// charged for the larger branch. Deletions are not subtracted.
fn growth_by_txn<'a>(
    snapshot: &Snapshot,
    quotas: &'a PrefixQuotas,
    txn: &'a pb::TxnRequest,
) -> QuotaGrowth<'a> {
    let [mut larger, other] = [&txn.success, &txn.failure].map(|branch| {
        let mut total = QuotaGrowth::new();
        for operation in branch {
            let growth = match &operation.request {
                Some(Operation::RequestPut(put)) => growth_by_put(snapshot, quotas, put),
                Some(Operation::RequestTxn(nested)) => growth_by_txn(snapshot, quotas, nested),
                _ => continue,
            };
            growth.into_iter().for_each(|(quota, added)| *total.entry(quota).or_default() += added);
        }
        total
    });
    for (quota, added) in other {
        let largest = larger.entry(quota).or_default();
        *largest = added.max(*largest);
    }
    larger
}
