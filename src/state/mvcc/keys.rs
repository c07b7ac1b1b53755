//! The sorted keys of one index node, stored in a single buffer with an array of end offsets.

use std::cmp::Ordering;
use std::hint::black_box;

const CACHE_LINE_BYTES: usize = 64;

#[derive(Clone, Debug, Default)]
pub struct Keys {
    bytes: Vec<u8>,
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

    /// Loads all keys into the processor's cache.
    pub fn prefetch(&self) {
        prefetch(&self.ends, |end| *end as usize);
        prefetch(&self.bytes, |byte| usize::from(*byte));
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
        let start = self.start(at);
        if self.bytes.capacity() - self.bytes.len() < key.len() {
            self.bytes.reserve_exact(key.len() * 8);
        }
        let end = self.bytes.len();
        self.bytes.extend_from_slice(key);
        if start < end {
            self.bytes.copy_within(start..end, start + key.len());
            self.bytes[start..start + key.len()].copy_from_slice(key);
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
        self.bytes.drain(start..end);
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
        let ends = self.ends.split_off(at).into_iter().map(|end| end - offset).collect();
        Self { bytes: self.bytes.split_off(start), ends }
    }

    /// Frees the memory that is reserved for more keys.
    pub fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    pub fn append(&mut self, right: &Self) {
        let offset = u32::try_from(self.bytes.len()).expect("a node's keys stay below 4 GiB");
        self.bytes.extend_from_slice(&right.bytes);
        self.ends.extend(right.ends.iter().map(|end| end + offset));
    }
}
