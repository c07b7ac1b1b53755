//! The rules of `--prefix-quota`, and the lookup of the limits that apply to a key. A *child* of a prefix is that
//! prefix extended up to the next slash, such as `/tenants/a/` for `/tenants/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Part of the error message for a write that exceeds a prefix quota. Tools recognize the error by this text.
pub(crate) const REFUSAL: &str = "has reached its quota of";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuotaUnit {
    Bytes,
    Keys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QuotaLimit {
    pub unit: QuotaUnit,
    /// The maximum number of bytes or keys. Always greater than 0.
    pub amount: u64,
}

/// The limits configured for one prefix as a whole, and for each of its children. Each list has at most one limit per
/// unit.
#[derive(Debug, Default)]
pub(crate) struct QuotaRule {
    pub for_prefix: Vec<QuotaLimit>,
    pub for_each_child: Vec<QuotaLimit>,
}

#[derive(Debug)]
pub(crate) struct PrefixQuotas {
    rules: BTreeMap<Vec<u8>, QuotaRule>,
    /// The distinct lengths of the prefixes in `rules`. A key needs one lookup per length, however many rules there
    /// are.
    lengths: BTreeSet<usize>,
}

impl PrefixQuotas {
    pub fn new(rules: BTreeMap<Vec<u8>, QuotaRule>) -> Self {
        Self { lengths: rules.keys().map(Vec::len).collect(), rules }
    }

    pub fn rules(&self) -> &BTreeMap<Vec<u8>, QuotaRule> {
        &self.rules
    }

    /// Returns every limit that `key` counts against, together with the prefix that the limit applies to.
    pub fn limits_of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = (&'a [u8], QuotaLimit)> {
        let prefixes = self.lengths.range(..=key.len()).map(|length| &key[..*length]);
        prefixes.filter_map(|prefix| Some((prefix, self.rules.get(prefix)?))).flat_map(|(prefix, rule)| {
            let child = child_of(key, prefix).filter(|child| !self.has_explicit_limits(child));
            let child_limits = rule.for_each_child.iter().filter_map(move |limit| Some((child?, *limit)));
            rule.for_prefix.iter().map(move |limit| (prefix, *limit)).chain(child_limits)
        })
    }

    /// Returns whether limits are configured for exactly this prefix. They replace the per-child limits of its parent.
    pub fn has_explicit_limits(&self, prefix: &[u8]) -> bool {
        self.rules.get(prefix).is_some_and(|rule| !rule.for_prefix.is_empty())
    }
}

/// Returns `key` up to and including its first slash after `parent`. A key without such a slash belongs to no child.
pub(crate) fn child_of<'a>(key: &'a [u8], parent: &[u8]) -> Option<&'a [u8]> {
    let slash = key.strip_prefix(parent)?.iter().position(|byte| *byte == b'/')?;
    Some(&key[..=parent.len() + slash])
}

/// Shows a byte limit in the largest unit that divides it exactly, which is usually the unit that the operator wrote.
impl fmt::Display for QuotaLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SIZES: [(u64, &str); 6] = [
            (1 << 30, "GiB"),
            (1_000_000_000, "GB"),
            (1 << 20, "MiB"),
            (1_000_000, "MB"),
            (1 << 10, "KiB"),
            (1000, "kB"),
        ];
        let (size, name) = match self.unit {
            QuotaUnit::Keys => (1, if self.amount == 1 { "key" } else { "keys" }),
            QuotaUnit::Bytes => {
                SIZES.into_iter().find(|(size, _)| self.amount.is_multiple_of(*size)).unwrap_or((1, "B"))
            }
        };
        write!(f, "{} {name}", self.amount / size)
    }
}
