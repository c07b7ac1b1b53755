//! Tracks which keys are attached to which lease. A large Kubernetes cluster has ten million leased keys, its events.
//! The keys of each lease are therefore packed into one buffer, so a key costs its own length plus about 30 bytes. Hash
//! tables map each key to its record in that buffer.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use hashbrown::HashTable;

use crate::base::capacity::shrink_if_sparse;
use crate::base::ids::LeaseId;

/// The number of hash tables. All writes block while a table grows, so the keys are spread over many small ones.
const TABLES: usize = 256;
/// The size of the length prefix that precedes each key in a `KeyList`.
const LENGTH_BYTES: usize = size_of::<u32>();

#[derive(Default)]
pub struct LeasedKeys {
    /// The hash tables that locate each attached key. They are allocated when the first key is attached.
    tables: Vec<HashTable<KeyLocation>>,
    hasher: RandomState,
    lists: Vec<KeyList>,
    list_of_lease: HashMap<LeaseId, u32>,
    unused_lists: Vec<u32>,
    count: usize,
}

/// The position of an attached key's record in its lease's list.
#[derive(Clone, Copy)]
struct KeyLocation {
    /// The key's hash, stored so that a table can grow without reading the keys.
    hash: u32,
    list: u32,
    start: usize,
}

/// The keys of one lease, as length-prefixed records. A record that no hash table points to belongs to a detached key.
#[derive(Default)]
struct KeyList {
    lease: LeaseId,
    records: Vec<u8>,
    detached_bytes: usize,
}

#[derive(Clone, Copy)]
struct KeyHash {
    table: usize,
    short: u32,
}

/// Repeats a 32-bit hash in both halves of a `u64`, because `HashTable` takes the bucket from the low bits and a tag
/// from the high bits.
fn widened(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

fn key_at(records: &[u8], start: usize) -> &[u8] {
    let (length, rest) = records[start..].split_first_chunk().expect("a record begins with a length");
    &rest[..u32::from_le_bytes(*length) as usize]
}

/// Returns each key in `records` with the offset of its record.
fn keys_in(records: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let (start, key) = (next < records.len()).then(|| (next, key_at(records, next)))?;
        next += LENGTH_BYTES + key.len();
        Some((start, key))
    })
}

/// Sorts `keys`, which lie in `records`, and returns them without copying. Integers compare several times faster than
/// byte strings, so keys are ranked by the 16 bytes after their common prefix, and compared whole only after a tie.
fn sorted_slices(records: &Bytes, keys: Vec<&[u8]>) -> Vec<Bytes> {
    let mut common = keys.first().copied().unwrap_or_default();
    for key in &keys {
        if !key.starts_with(common) {
            common = &common[..common.iter().zip(*key).take_while(|(left, right)| left == right).count()];
        }
    }
    let rank = |key: &[u8]| {
        let (rest, mut padded) = (&key[common.len()..], [0; size_of::<u128>()]);
        let length = rest.len().min(padded.len());
        padded[..length].copy_from_slice(&rest[..length]);
        u128::from_be_bytes(padded)
    };
    let mut ranked: Vec<_> = keys.into_iter().map(|key| (rank(key), key)).collect();
    ranked.sort_unstable_by_key(|(rank, _)| *rank);
    ranked.chunk_by_mut(|left, right| left.0 == right.0).for_each(|tied| tied.sort_unstable());
    ranked.into_iter().map(|(_, key)| records.slice_ref(key)).collect()
}

impl KeyList {
    /// Appends a key and returns the offset of its record.
    fn push(&mut self, key: &[u8]) -> usize {
        let start = self.records.len();
        let length = u32::try_from(key.len()).expect("a request is smaller than 4 GiB");
        if self.records.capacity() - start < LENGTH_BYTES + key.len() {
            // Grow by a quarter, because doubling would waste a third of the memory.
            self.records.reserve_exact(LENGTH_BYTES + key.len() + start / 4);
        }
        self.records.extend_from_slice(&length.to_le_bytes());
        self.records.extend_from_slice(key);
        start
    }
}

impl LeasedKeys {
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the leases that have keys, in no particular order.
    pub fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.list_of_lease.keys().copied()
    }

    /// Attaches a key to `lease`, and detaches it from any other lease. Lease ID 0 only detaches the key.
    pub fn attach(&mut self, key: &[u8], lease: LeaseId) {
        if self.count == 0 && lease == LeaseId(0) {
            return;
        }
        self.tables.resize_with(TABLES, HashTable::new);
        let (hash, lists) = (self.hash(key), &self.lists);
        let is_same = |location: &KeyLocation| {
            location.hash == hash.short
                && key_at(&lists[location.list as usize].records, location.start) == key
        };
        if let Ok(found) = self.tables[hash.table].find_entry(widened(hash.short), is_same) {
            if lists[found.get().list as usize].lease == lease {
                return;
            }
            let (location, _) = found.remove();
            self.shrink_table(hash.table);
            self.record_detached(location.list, key);
        }
        if lease != LeaseId(0) {
            let list = self.list_for(lease);
            let location = KeyLocation { hash: hash.short, list, start: self.lists[list as usize].push(key) };
            self.tables[hash.table]
                .insert_unique(widened(hash.short), location, |location| widened(location.hash));
            self.count += 1;
        }
    }

    /// Returns the keys attached to `lease`, sorted.
    pub fn keys(&self, lease: LeaseId) -> Vec<Bytes> {
        let Some(&list) = self.list_of_lease.get(&lease) else {
            return Vec::new();
        };
        let KeyList { records, detached_bytes, .. } = &self.lists[list as usize];
        let is_attached = |&(start, key): &(usize, &[u8])| {
            let hash = self.hash(key);
            let is_here = |location: &KeyLocation| (location.list, location.start) == (list, start);
            self.tables[hash.table].find(widened(hash.short), is_here).is_some()
        };
        let records = Bytes::copy_from_slice(records);
        let attached = keys_in(&records).filter(|record| *detached_bytes == 0 || is_attached(record));
        sorted_slices(&records, attached.map(|(_, key)| key).collect())
    }

    /// Detaches all keys of a lease, and returns them sorted.
    pub fn remove(&mut self, lease: LeaseId) -> Vec<Bytes> {
        let Some(&list) = self.list_of_lease.get(&lease) else {
            return Vec::new();
        };
        let (records, mut keys) = (Bytes::from(self.release(list)), Vec::new());
        for (start, key) in keys_in(&records) {
            let hash = self.hash(key);
            let is_here = |location: &KeyLocation| (location.list, location.start) == (list, start);
            if let Ok(found) = self.tables[hash.table].find_entry(widened(hash.short), is_here) {
                found.remove();
                self.shrink_table(hash.table);
                keys.push(key);
            }
        }
        self.count -= keys.len();
        sorted_slices(&records, keys)
    }

    /// Shrinks a hash table that is nearly empty, so that memory is released after a burst of keys.
    fn shrink_table(&mut self, table: usize) {
        let table = &mut self.tables[table];
        if table.capacity() > 8 * table.len().max(32) {
            table.shrink_to(2 * table.len(), |location| widened(location.hash));
        }
    }

    fn hash(&self, key: &[u8]) -> KeyHash {
        let hash = self.hasher.hash_one(key);
        KeyHash { table: (hash >> 32) as usize % TABLES, short: hash as u32 }
    }

    fn list_for(&mut self, lease: LeaseId) -> u32 {
        *self.list_of_lease.entry(lease).or_insert_with(|| {
            let list = self.unused_lists.pop().unwrap_or_else(|| {
                self.lists.push(KeyList::default());
                u32::try_from(self.lists.len() - 1).expect("there are fewer than 2^32 leases")
            });
            self.lists[list as usize].lease = lease;
            list
        })
    }

    /// Frees a lease's key list for reuse by another lease, and returns its length-prefixed keys.
    fn release(&mut self, list: u32) -> Vec<u8> {
        let KeyList { lease, records, .. } = std::mem::take(&mut self.lists[list as usize]);
        self.list_of_lease.remove(&lease);
        shrink_if_sparse(&mut self.list_of_lease);
        self.unused_lists.push(list);
        records
    }

    /// Accounts for a key of `list` that was removed from its hash table. Frees the list if no keys remain, and repacks
    /// it if more than half is unused.
    fn record_detached(&mut self, list: u32, key: &[u8]) {
        self.count -= 1;
        let key_list = &mut self.lists[list as usize];
        key_list.detached_bytes += LENGTH_BYTES + key.len();
        if key_list.detached_bytes == key_list.records.len() {
            self.release(list);
        } else if key_list.detached_bytes > key_list.records.len() / 2 {
            key_list.detached_bytes = 0;
            let records = std::mem::take(&mut key_list.records);
            for (start, key) in keys_in(&records) {
                // Records only move towards the front, so an updated offset is never mistaken for that of a later
                // record.
                let (hash, is_here) = (self.hash(key), |location: &KeyLocation| {
                    (location.list, location.start) == (list, start)
                });
                if let Some(location) = self.tables[hash.table].find_mut(widened(hash.short), is_here) {
                    location.start = self.lists[list as usize].push(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// Each random step either attaches a key to a lease or, if the step has no key, removes the lease.
        #[test]
        fn leased_keys_agree_with_a_map(
            steps in prop::collection::vec((prop::option::weighted(0.97, "[ab]{0,5}"), 0..4_i64), 0..500)
        ) {
            let (mut leased, mut map) = (LeasedKeys::default(), BTreeMap::new());
            let keys_of = |map: &BTreeMap<Bytes, i64>, lease| -> Vec<Bytes> {
                map.iter().filter(|(_, owner)| **owner == lease).map(|(key, _)| key.clone()).collect()
            };
            for (key, lease) in steps {
                if let Some(key) = key {
                    leased.attach(key.as_bytes(), LeaseId(lease));
                    map.insert(Bytes::from(key), lease);
                    map.retain(|_, owner| *owner != 0);
                } else {
                    prop_assert_eq!(leased.remove(LeaseId(lease)), keys_of(&map, lease));
                    map.retain(|_, owner| *owner != lease);
                }
                prop_assert_eq!(leased.count(), map.len());
                for lease in 0..4 {
                    let keys = keys_of(&map, lease);
                    prop_assert_eq!(leased.leases().any(|id| id == LeaseId(lease)), !keys.is_empty());
                    prop_assert_eq!(leased.keys(LeaseId(lease)), keys);
                }
            }
        }

        /// The keys share a prefix, are prefixes of each other, end in zero bytes, or differ only after many bytes.
        #[test]
        fn the_keys_of_a_lease_are_sorted(keys in prop::collection::vec("/?/(a{15})?[\\x00ab]{0,4}", 0..40)) {
            let mut leased = LeasedKeys::default();
            keys.iter().for_each(|key| leased.attach(key.as_bytes(), LeaseId(1)));
            let sorted = Vec::from_iter(BTreeSet::from_iter(keys));
            prop_assert_eq!(leased.keys(LeaseId(1)), &sorted[..]);
            prop_assert_eq!(leased.remove(LeaseId(1)), sorted);
        }
    }

    #[test]
    fn detached_keys_do_not_accumulate() {
        let mut leased = LeasedKeys::default();
        leased.attach(b"stays", LeaseId(1));
        for iteration in 0..10_000 {
            leased.attach(b"moves", LeaseId(1 + iteration % 2));
        }
        assert!(leased.lists.iter().map(|list| list.records.capacity()).sum::<usize>() < 100);
        assert_eq!(leased.lists.len(), 2);
    }

    #[test]
    fn the_tables_shrink_after_a_burst() {
        let mut leased = LeasedKeys::default();
        (1..=200_000_i64).for_each(|key| leased.attach(&key.to_be_bytes(), LeaseId(1 + key % 5000)));
        (2..=5000).for_each(|lease| assert_eq!(leased.remove(LeaseId(lease)).len(), 40));
        assert!(leased.tables.iter().all(|table| table.capacity() <= 256));
        assert!(leased.list_of_lease.capacity() <= 1024);
        assert_eq!(leased.keys(LeaseId(1)).len(), 40);
    }
}
