//! Shrinks hash maps after a burst. A hash map keeps the capacity of its peak size, so a process that runs for months
//! would otherwise never get that memory back.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// A map with at most this capacity is too small to be worth reallocating.
const MIN_CAPACITY: usize = 1024;

/// Shrinks a map that is nearly empty. Call this after each removal; the amortized cost is constant.
pub(crate) fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(map: &mut HashMap<K, V, S>) {
    if map.capacity() > MIN_CAPACITY.max(8 * map.len()) {
        map.shrink_to(2 * map.len());
    }
}
