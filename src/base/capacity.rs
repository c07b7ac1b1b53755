//! A hash map keeps the memory of its largest size. In a process that runs for months, one burst would cost it for ever.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// Less capacity than this is not worth a new allocation.
const MIN_CAPACITY: usize = 1024;

/// Shrinks a map that is nearly empty. Call it after each removal: the cost of the copies is constant on average.
pub(crate) fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(map: &mut HashMap<K, V, S>) {
    if map.capacity() > MIN_CAPACITY.max(8 * map.len()) {
        map.shrink_to(2 * map.len());
    }
}
