//! The sets of keys that a transaction puts and deletes, for detecting duplicate keys. Lookups take logarithmic time,
//! because a transaction may have a hundred thousand operations and its thread also serves other connections.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The keys that one branch of a transaction puts or deletes.
#[derive(Default)]
pub struct ChangedKeys {
    pub puts: BTreeSet<Bytes>,
    pub deleted: DeletedKeys,
}

/// The single keys and key ranges that a transaction branch deletes.
#[derive(Default)]
pub struct DeletedKeys {
    keys: BTreeSet<Bytes>,
    /// Maps the start of each deleted range to its exclusive end. The ranges neither overlap nor touch.
    ranges: BTreeMap<Bytes, Bytes>,
}

impl ChangedKeys {
    pub fn merge(&mut self, mut other: Self) {
        // Merge the smaller set of keys into the larger one, so that few keys move, even with deeply nested
        // transactions.
        if self.puts.len() < other.puts.len() {
            std::mem::swap(&mut self.puts, &mut other.puts);
        }
        self.puts.extend(other.puts);
        self.deleted.merge(other.deleted);
    }
}

impl DeletedKeys {
    /// Adds the key or range of a DeleteRange request. The range end `\0` means "no upper bound", but etcd's duplicate
    /// check treats it as the smallest key. Such a deletion therefore conflicts with no put.
    pub fn add(&mut self, key: Bytes, range_end: Bytes) {
        if range_end.is_empty() {
            self.keys.insert(key);
        } else if key < range_end {
            self.add_range(key, range_end);
        }
    }

    fn add_range(&mut self, mut from: Bytes, mut end: Bytes) {
        while let Some((known, known_end)) = self.ranges.range::<Bytes, _>(..=&end).next_back()
            && *known_end >= from
        {
            let known = known.clone();
            end = end.max(known_end.clone());
            self.ranges.remove(&known);
            from = from.min(known);
        }
        self.ranges.insert(from, end);
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        let before = self.ranges.range::<Bytes, _>(..=key).next_back();
        self.keys.contains(key) || before.is_some_and(|(_, end)| key < end)
    }

    fn merge(&mut self, mut other: Self) {
        if self.keys.len() < other.keys.len() {
            std::mem::swap(&mut self.keys, &mut other.keys);
        }
        if self.ranges.len() < other.ranges.len() {
            std::mem::swap(&mut self.ranges, &mut other.ranges);
        }
        self.keys.extend(other.keys);
        other.ranges.into_iter().for_each(|(from, end)| self.add_range(from, end));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(0..4u8, 1..3).prop_map(Bytes::from)
    }

    fn deletions() -> impl Strategy<Value = Vec<(Bytes, Bytes)>> {
        let range_end = prop_oneof![Just(Bytes::new()), key(), key()];
        proptest::collection::vec((key(), range_end), 0..8)
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn a_key_is_deleted_if_any_deletion_contains_it(one in deletions(), other in deletions()) {
            let gather = |deletions: &[(Bytes, Bytes)]| {
                let mut deleted = DeletedKeys::default();
                deletions.iter().for_each(|(key, range_end)| deleted.add(key.clone(), range_end.clone()));
                deleted
            };
            let mut deleted = gather(&one);
            deleted.merge(gather(&other));
            for key in (0..4).flat_map(|first| (0..5).map(move |second| (first, second))) {
                let key = if key.1 == 4 { vec![key.0] } else { vec![key.0, key.1] };
                let key = Bytes::from(key);
                let has = |(from, end): &(Bytes, Bytes)| match end.is_empty() {
                    true => *from == key,
                    false => *from <= key && key < *end,
                };
                prop_assert_eq!(deleted.contains(&key), one.iter().chain(&other).any(has), "{:?}", key);
            }
        }
    }
}
