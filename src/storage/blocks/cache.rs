//! The cache of decoded blocks. A cached block is part of its index entry, so a single lookup finds its location and
//! its contents. This module decides which blocks are cached. A block is admitted when it is missing for the second
//! time within a short period. A scan of much of the store therefore does not evict blocks in regular use. Nor does it
//! pay for blocks that are read once. Blocks are evicted when the cache is full, or after some time without a read.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{Bound, Deref};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use arc_swap::{ArcSwapOption, Guard};
use parking_lot::{Mutex, RwLock};

use super::block::{BLOCK_BYTES, Block, EvictionReason};
use super::index::BlockIndex;
use super::rows::BlockLocation;
use crate::base::ids::FullRevision;

/// Index entries to examine while the index is locked.
const MAX_EXAMINED: usize = 512;
/// Blocks to evict per call of `BlockCache::evict_unread`: about 8 MiB.
const MAX_EVICTED: usize = 512;

/// A block in the index: its first revision and its location.
pub(super) type IndexedBlock = (FullRevision, BlockLocation);

/// A block in the index: its location, and its contents while it is cached.
pub struct IndexEntry {
    pub(super) location: BlockLocation,
    /// Last revision of a block in a file, which never changes. It is 0 until the block is first cached. Two fields
    /// need less memory than one `FullRevision`. There are many blocks, and a page reads the entries of hundreds.
    last_main: AtomicI64,
    last_sub: AtomicU32,
    cached: ArcSwapOption<Block>,
}

/// A reference to a block that is being read.
/// A thread can have up to `MAX_UNCOUNTED_REFS` references to cached blocks without reference counts.
/// This saves an access to the block, which is rarely in the processor's cache.
pub(super) struct BlockRef(Guard<Option<Arc<Block>>>);

/// The number of `arc_swap` guards that a thread can have before they use reference counts.
pub(super) const MAX_UNCOUNTED_REFS: usize = 8;

impl From<Block> for BlockRef {
    fn from(block: Block) -> Self {
        Self(Guard::from_inner(Some(Arc::new(block))))
    }
}

impl Deref for BlockRef {
    type Target = Block;

    fn deref(&self) -> &Block {
        self.0.as_ref().expect("a reference has a block")
    }
}

/// Bytes that count for the cache until this is dropped.
pub(super) struct MemoryCharge {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl IndexEntry {
    pub(super) fn new(location: BlockLocation) -> Self {
        Self {
            location,
            last_main: AtomicI64::new(0),
            last_sub: AtomicU32::new(0),
            cached: ArcSwapOption::empty(),
        }
    }

    /// The cached block and its last revision, unless `at` is after that. The reader must call `mark_read`.
    pub(super) fn cached_block(&self, at: FullRevision) -> Option<(BlockRef, FullRevision)> {
        let block = self.cached.load();
        // The last revision is read from here if possible. Access to many blocks, one after the other, would wait for
        // memory each time. A block in a row may grow, so its own revision counts.
        let last = match self.last_main.load(Ordering::Acquire) {
            0 => block.as_ref()?.last(),
            main => FullRevision::new(main, self.last_sub.load(Ordering::Relaxed)),
        };
        (block.is_some() && at <= last).then(|| (BlockRef(block), last))
    }

    fn set_cached(&self, block: Arc<Block>) {
        if self.location != BlockLocation::Row {
            self.last_sub.store(block.last().sub, Ordering::Relaxed);
            self.last_main.store(block.last().main.0, Ordering::Release);
        }
        self.cached.store(Some(block));
    }

    pub(super) fn is_cached(&self) -> bool {
        self.cached.load().is_some()
    }

    /// Evicts the block unless it was read since the last call for this `reason`. Returns whether it was evicted.
    fn evict_unread(&self, reason: EvictionReason) -> bool {
        let is_unread = self.cached.load().as_ref().is_some_and(|block| !block.take_read_mark(reason));
        is_unread && self.cached.swap(None).is_some()
    }
}

/// Size and admission of the cache. The blocks themselves are in the index.
pub(super) struct BlockCache {
    bytes: u64,
    charged: Arc<AtomicU64>,
    admission: AdmissionFilter,
    /// First block to examine at the next eviction for space.
    space_cursor: Mutex<FullRevision>,
    /// First block to examine at the next eviction of old blocks.
    age_cursor: Mutex<FullRevision>,
}

impl BlockCache {
    pub fn new(bytes: u64) -> Self {
        let blocks = usize::try_from(bytes).unwrap_or(usize::MAX) / BLOCK_BYTES;
        let admission = AdmissionFilter::new(2 * blocks);
        Self {
            bytes,
            charged: Arc::default(),
            admission,
            space_cursor: Mutex::default(),
            age_cursor: Mutex::default(),
        }
    }

    /// Whether to cache a missing block. It must have been missing a short time ago, too.
    pub fn admits(&self, first: FullRevision) -> bool {
        self.admission.check_and_record(first)
    }

    /// Caches a block that was read from this location, unless the index has a different one by now.
    pub fn insert(
        &self,
        index: &RwLock<BlockIndex>,
        (first, location): IndexedBlock,
        block: Block,
    ) -> BlockRef {
        let bytes = block.memory() as u64;
        self.charged.fetch_add(bytes, Ordering::Relaxed);
        let block = Arc::new(block.with_charge(MemoryCharge { bytes, total: self.charged.clone() }));
        if let Some(indexed) = index.read().get(first).filter(|indexed| indexed.location == location) {
            indexed.set_cached(block.clone());
        }
        self.evict_for_space(index);
        BlockRef(Guard::from_inner(Some(block)))
    }

    fn exceeds_limit(&self) -> bool {
        self.charged.load(Ordering::Relaxed) > self.bytes
    }

    /// Evicts blocks that were not read since the previous round through the index, until the cache is
    /// below its limit. A full round may be necessary to find one. Each call therefore examines a
    /// limited number, and the next call continues.
    fn evict_for_space(&self, index: &RwLock<BlockIndex>) {
        // If the lock is held, another thread is already evicting blocks.
        if self.exceeds_limit()
            && let Some(mut next) = self.space_cursor.try_lock()
        {
            let following = evict_some(index, *next, EvictionReason::Space, |_| self.exceeds_limit());
            *next = following.unwrap_or_default();
        }
    }

    /// Evicts some of the blocks that were not read since the previous round. Returns `true` while there
    /// may be more. Each call evicts only a few. Their memory returns to the threads that allocated it,
    /// and clients may wait for those.
    pub fn evict_unread(&self, index: &RwLock<BlockIndex>) -> bool {
        let mut next = self.age_cursor.lock();
        if *next == FullRevision::default() {
            // Requests from before this round do not show regular use.
            self.admission.clear();
        }
        let mut remaining = MAX_EVICTED;
        loop {
            let following = evict_some(index, *next, EvictionReason::Age, |was_evicted| {
                remaining -= usize::from(was_evicted);
                remaining > 0
            });
            *next = following.unwrap_or_default();
            if following.is_none() || remaining == 0 {
                return following.is_some();
            }
        }
    }
}

/// Evicts blocks without a recent read, beginning with `from`. For each block, `proceed` learns whether it was evicted,
/// and decides whether to continue. Returns the next block to examine, or `None` at the end of the index. The number of
/// blocks per call is limited.
fn evict_some(
    index: &RwLock<BlockIndex>,
    from: FullRevision,
    reason: EvictionReason,
    mut should_continue: impl FnMut(bool) -> bool,
) -> Option<FullRevision> {
    let index = index.read();
    let mut blocks = index.iter_from(Bound::Included(from));
    for (_, indexed) in blocks.by_ref().take(MAX_EXAMINED) {
        if !should_continue(indexed.evict_unread(reason)) {
            break;
        }
    }
    blocks.next().map(|(first, _)| *first)
}

/// Remembers recent requests for blocks, as bits of a table that is cleared from time to time. Two blocks rarely have
/// the same bit. Requests of different readers count together.
struct AdmissionFilter {
    bits: Box<[AtomicU64]>,
    seen: AtomicUsize,
    capacity: usize,
}

impl AdmissionFilter {
    /// The table has 64 bits for each block to remember.
    fn new(capacity: usize) -> Self {
        let bits = (0..=capacity).map(|_| AtomicU64::new(0)).collect();
        Self { bits, seen: AtomicUsize::new(0), capacity }
    }

    fn clear(&self) {
        self.seen.store(0, Ordering::Relaxed);
        self.bits.iter().for_each(|bits| bits.store(0, Ordering::Relaxed));
    }

    fn check_and_record(&self, first: FullRevision) -> bool {
        if self.seen.fetch_add(1, Ordering::Relaxed) >= self.capacity {
            self.clear();
        }
        let mut hasher = DefaultHasher::new();
        first.hash(&mut hasher);
        let hash = hasher.finish();
        let (word, bit) = (hash as usize % self.bits.len(), 1 << (hash >> 58));
        self.bits[word].fetch_or(bit, Ordering::Relaxed) & bit != 0
    }
}

#[cfg(test)]
mod tests {
    use super::super::block::{BlockEntry, Pair, encode};
    use super::*;

    fn index_of(firsts: std::ops::Range<i64>) -> RwLock<BlockIndex> {
        let mut index = BlockIndex::default();
        firsts.for_each(|main| index.insert(FullRevision::new(main, 0), IndexEntry::new(BlockLocation::Row)));
        RwLock::new(index)
    }

    /// Caches a block with one pair.
    fn cache_block(cache: &BlockCache, index: &RwLock<BlockIndex>, main: i64) {
        let at = FullRevision::new(main, 0);
        let entry = BlockEntry { at, tombstone: false, pair: Pair::Inline(vec![7; 100].into()) };
        cache.insert(index, (at, BlockLocation::Row), Block::decode(at, &encode(&[entry])).expect("whole"));
    }

    fn read(index: &RwLock<BlockIndex>, main: i64) -> bool {
        let at = FullRevision::new(main, 0);
        let found = index.read().get(at).expect("indexed").cached_block(at);
        found.as_ref().inspect(|(block, _)| block.mark_read()).is_some_and(|(block, _)| block.first() == at)
    }

    fn cached(index: &RwLock<BlockIndex>) -> Vec<i64> {
        let index = index.read();
        index
            .iter_from(Bound::Unbounded)
            .filter(|(_, indexed)| indexed.is_cached())
            .map(|(first, _)| first.main.0)
            .collect()
    }

    /// A page of a full store reads hundreds of index entries, and few of them are in the processor's cache.
    #[test]
    fn index_entries_are_small() {
        assert_eq!(size_of::<IndexEntry>(), 48);
    }

    #[test]
    fn unread_blocks_are_evicted() {
        let (cache, index) = (BlockCache::new(64 * BLOCK_BYTES as u64), index_of(1..3));
        (1..3).for_each(|main| cache_block(&cache, &index, main));
        assert!(!cache.evict_unread(&index));
        assert_eq!(cached(&index), [1, 2], "both were just cached");
        assert!(read(&index, 1));
        assert!(!cache.evict_unread(&index));
        assert_eq!(cached(&index), [1]);
        assert!(!cache.evict_unread(&index));
        assert_eq!(cached(&index), [0; 0]);
        assert_eq!(cache.charged.load(Ordering::Relaxed), 0);
    }

    /// An eviction for space must not make blocks look old: they may have been read a moment ago.
    #[test]
    fn eviction_for_space_does_not_make_blocks_old() {
        let (cache, index) = (BlockCache::new(1), index_of(1..3));
        cache_block(&cache, &index, 1);
        assert_eq!(cached(&index), [1], "the first round for space");
        assert!(!cache.evict_unread(&index));
        assert_eq!(cached(&index), [1], "the first round for old blocks");
        cache_block(&cache, &index, 2);
        assert_eq!(cached(&index), [2], "the second round for space");
    }

    #[test]
    fn recently_read_blocks_survive_eviction() {
        let (cache, index) = (BlockCache::new(64 << 10), index_of(1..3000));
        for main in 1..3000 {
            cache_block(&cache, &index, main);
            assert!(main == 1 || read(&index, 2));
            // The cache may exceed its limit until a round is complete.
            assert!(cache.charged.load(Ordering::Relaxed) < 72 << 10);
        }
        let cached = cached(&index);
        assert!(cached.len() > 5 && cached.contains(&2) && cached.contains(&2999), "{cached:?}");
        // A new index entry has no cached block, and the replaced block does not count.
        let before = cache.charged.load(Ordering::Relaxed);
        index.write().insert(FullRevision::new(2, 0), IndexEntry::new(BlockLocation::Row));
        assert_eq!(cache.charged.load(Ordering::Relaxed), before - before / cached.len() as u64);
    }

    #[test]
    fn a_block_is_admitted_at_its_second_miss() {
        let admission = AdmissionFilter::new(128);
        let first = FullRevision::new(1000, 0);
        assert!(!admission.check_and_record(first));
        assert!(admission.check_and_record(first));
        let mut missing: Vec<_> =
            (2000..100_000).step_by(50).map(|main| FullRevision::new(main, 0)).collect();
        // A scan of much of the store.
        let admitted = missing.iter().filter(|first| admission.check_and_record(**first)).count();
        assert!(admitted < 40, "{admitted} of 1960 admitted, but only one in 64 may share its bit");
        assert!(!admission.check_and_record(first), "the last request was long ago");
        // Blocks in regular use that fit into the cache.
        missing.truncate(60);
        let mut passes = 0;
        while !missing.is_empty() {
            missing.retain(|first| !admission.check_and_record(*first));
            passes += 1;
        }
        assert!(passes <= 4, "{passes} rounds until all were admitted");
    }
}
