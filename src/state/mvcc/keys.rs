//! The sorted keys of one index node, stored in a single buffer with an array of end offsets. Clones share the
//! buffer, because overwriting or deleting a key copies the nodes on its path without changing their keys.

use std::cmp::Ordering;
use std::hint::black_box;
use std::sync::Arc;

const CACHE_LINE_BYTES: usize = 64;
/// A full buffer that is not shared grows by space for this many further keys, but by at most `MAX_SPARE_BYTES`.
const SPARE_KEYS: usize = 7;
const MAX_SPARE_BYTES: usize = 32 << 10;
static ZEROS: [u8; MAX_SPARE_BYTES] = [0; MAX_SPARE_BYTES];

#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// The keys, followed by unused space for more.
    bytes: Arc<[u8]>,
    ends: Vec<u32>,
}

/// Loads `items` into the CPU cache by calling `read_item` once per cache line. These loads overlap, whereas a binary
/// search would wait for each in turn. Prefetch instructions are no faster. The technique gains nothing for the store's
/// blocks and their pairs.
pub fn prefetch<T>(items: &[T], read_item: impl Fn(&T) -> usize) {
    let (mut at, mut folded) = (0, 0);
    while let Some(item) = items.get(at) {
        folded ^= read_item(item);
        at += (CACHE_LINE_BYTES / size_of::<T>()).max(1);
    }
    black_box(folded);
}

impl Keys {
    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    #[inline]
    pub fn get(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    #[inline]
    fn start(&self, at: usize) -> usize {
        if at == 0 { 0 } else { self.ends[at - 1] as usize }
    }

    /// Returns the part of the buffer that holds keys.
    #[inline]
    fn used(&self) -> &[u8] {
        &self.bytes[..self.start(self.len())]
    }

    /// Loads all keys into the processor's cache.
    pub fn prefetch(&self) {
        prefetch(&self.ends, |end| *end as usize);
        prefetch(self.used(), |byte| usize::from(*byte));
    }

    /// Returns `Ok` with the index of `key`, or `Err` with the index at which to insert it.
    pub fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.find_from(0, key)
    }

    /// Binary searches the keys from index `first` on. Returns `Ok` with the index of `key`, or `Err` with the index at
    /// which to insert it.
    pub fn find_from(&self, first: usize, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (first, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle).cmp(key) {
                Ordering::Equal => return Ok(middle),
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    pub fn insert(&mut self, at: usize, key: &[u8]) {
        let length = u32::try_from(key.len()).expect("a request is smaller than 4 GiB");
        let (start, end) = (self.start(at), self.used().len());
        match Arc::get_mut(&mut self.bytes) {
            Some(bytes) if end + key.len() <= bytes.len() => {
                bytes.copy_within(start..end, start + key.len());
                bytes[start..start + key.len()].copy_from_slice(key);
            }
            unshared => {
                // A shared buffer belongs to a published node, which usually gets one key before it is shared again.
                let spare = unshared.map_or(0, |_| (SPARE_KEYS * key.len()).min(MAX_SPARE_BYTES));
                let (before, after) = self.used().split_at(start);
                self.bytes = [before, key, after, &ZEROS[..spare]].concat().into();
            }
        }
        if self.ends.len() == self.ends.capacity() {
            self.ends.reserve_exact(8);
        }
        let start = u32::try_from(start).expect("a node's keys stay below 4 GiB");
        self.ends.insert(at, start);
        for end in &mut self.ends[at..] {
            *end += length;
        }
    }

    pub fn remove(&mut self, at: usize) {
        let (start, end) = (self.start(at), self.ends[at] as usize);
        self.bytes = [&self.bytes[..start], &self.used()[end..]].concat().into();
        self.ends.remove(at);
        let length = u32::try_from(end - start).expect("ends are 32 bits wide");
        for end in &mut self.ends[at..] {
            *end -= length;
        }
    }

    /// Splits off the keys from `at` on.
    pub fn split_off(&mut self, at: usize) -> Self {
        let start = self.start(at);
        let offset = u32::try_from(start).expect("ends are 32 bits wide");
        let bytes = self.used()[start..].into();
        let ends = self.ends.split_off(at).into_iter().map(|end| end - offset).collect();
        Self { bytes, ends }
    }

    /// Frees the memory that is reserved for more keys.
    pub fn shrink_to_fit(&mut self) {
        self.bytes = self.used().into();
        self.ends.shrink_to_fit();
    }

    pub fn append(&mut self, right: &Self) {
        let offset = u32::try_from(self.used().len()).expect("a node's keys stay below 4 GiB");
        self.bytes = [self.used(), right.used()].concat().into();
        self.ends.extend(right.ends.iter().map(|end| end + offset));
    }
}
