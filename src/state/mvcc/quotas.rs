//! Computes how much of its quota each key prefix uses. All numbers are derived from the index, so there is no separate
//! counter that could drift.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::MAX_NAME_BYTES;
use super::read::{Reader, Snapshot};
use crate::base::prefix::{self, KeySpan};
use crate::base::prefix_quota::{PrefixQuotas, QuotaLimit, QuotaUnit, child_of};
use crate::base::yielding::YieldCounter;
use crate::storage::CHANGE_KEY_BYTES;
use crate::wire::console::{PrefixQuotasResponse, QuotaUse};

impl Reader {
    /// Returns the part of the store's logical size (`dbSizeInUse`) that the newest versions of existing keys take.
    /// Nearly all of the remainder is history.
    pub(crate) fn live_bytes_in_use(&self) -> u64 {
        let tree = &self.shared.view.load().tree;
        tree.live_bytes(&[], None) + tree.live() * CHANGE_KEY_BYTES
    }
}

impl Snapshot {
    /// Returns the number of existing keys with `prefix`, or their size in bytes, depending on `unit`. Takes
    /// logarithmic time.
    pub(crate) fn quota_usage(&self, prefix: &[u8], unit: QuotaUnit) -> u64 {
        let (_, end) = prefix::span(prefix);
        match unit {
            QuotaUnit::Bytes => self.view.tree.live_bytes(prefix, end.as_deref()),
            QuotaUnit::Keys => self.view.tree.count_live(prefix, end.as_deref()),
        }
    }

    /// Returns the size of a key's stored pair, if the key exists.
    pub(crate) fn pair_bytes(&self, key: &[u8]) -> Option<usize> {
        let newest = self.view.tree.get(key)?.newest;
        (!newest.is_tombstone()).then(|| newest.location.length())
    }

    /// Returns up to `rows` of the fullest quotas that apply to keys with the prefix `wanted`. A quota whose prefix is
    /// not entirely `readable` is omitted, because its usage would reveal information about other keys.
    pub(crate) fn fullest_quotas(
        &self,
        quotas: &PrefixQuotas,
        wanted: &[u8],
        readable: &[KeySpan],
        rows: usize,
    ) -> PrefixQuotasResponse {
        let overlaps = |prefix: &[u8]| prefix.starts_with(wanted) || wanted.starts_with(prefix);
        let (mut fullest, mut more, steps) = (BTreeSet::new(), 0, YieldCounter::new(true));
        for (parent, rule) in quotas.rules().iter().filter(|(prefix, _)| overlaps(prefix)) {
            let children = (!rule.for_each_child.is_empty()).then(|| self.live_children(parent, &steps));
            let children = children
                .into_iter()
                .flatten()
                .filter(|child| overlaps(child) && !quotas.has_explicit_limits(child));
            let limited =
                children.map(|child| (child, &rule.for_each_child)).chain([(&parent[..], &rule.for_prefix)]);
            for (prefix, limits) in limited.filter(|(prefix, _)| covers(readable, prefix)) {
                for limit in limits {
                    let used = self.quota_usage(prefix, limit.unit);
                    let share = (u128::from(used) << 64) / u128::from(limit.amount);
                    fullest.insert((Reverse(share), prefix, *limit, used));
                    if fullest.len() > rows {
                        fullest.pop_last();
                        more += 1;
                    }
                }
            }
        }
        let quotas = fullest.into_iter().map(|(_, prefix, QuotaLimit { unit, amount }, used)| QuotaUse {
            prefix: Bytes::copy_from_slice(&prefix[..prefix.len().min(MAX_NAME_BYTES)]),
            used,
            limit: amount,
            counts_keys: unit == QuotaUnit::Keys,
        });
        PrefixQuotasResponse { quotas: quotas.collect(), more }
    }

    /// Returns the child prefixes of `parent` that have existing keys. After finding one key of a child, the search
    /// skips to the end of that child.
    fn live_children<'a>(
        &'a self,
        parent: &'a [u8],
        steps: &'a YieldCounter,
    ) -> impl Iterator<Item = &'a [u8]> {
        let first_from = move |from: &[u8]| {
            let entries = self.view.tree.range(from, None).inspect(|_| steps.step());
            entries
                .take_while(|entry| entry.key().starts_with(parent))
                .filter(|entry| !entry.history().newest.is_tombstone())
                .find_map(|entry| child_of(entry.key(), parent))
        };
        std::iter::successors(first_from(parent), move |child| first_from(&prefix::span(child).1?))
    }
}

fn covers(spans: &[KeySpan], prefix: &[u8]) -> bool {
    let (start, end) = prefix::span(prefix);
    let reaches_end = |to: &Bytes| end.as_ref().is_some_and(|end| end <= to);
    spans.iter().any(|(from, to)| *from <= start && to.as_ref().is_none_or(reaches_end))
}
