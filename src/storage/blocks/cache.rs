//! The cache of decoded blocks. A cached block is stored in its block index entry, so one lookup finds both its
//! location and its contents. This module decides which blocks are cached. A block is admitted on its second miss
//! within a short period, so a large scan neither evicts frequently used blocks nor pays for caching blocks that are
//! read once. Blocks are evicted when the cache is full, or when they have not been read for some time.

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

/// Maximum number of index entries that an eviction examines while holding the index lock.
const MAX_EXAMINED: usize = 512;
/// Maximum number of blocks evicted per call of `BlockCache::evict_unread`: about 8 MiB.
const MAX_EVICTED: usize = 512;

/// Identifies a block by its first revision and its location.
pub(super) type IndexedBlock = (FullRevision, BlockLocation);

/// An entry of the block index: the block's location, and its contents while it is cached.
pub struct IndexEntry {
    pub(super) location: BlockLocation,
    /// The main part of the block's last revision; `last_sub` is the sub part. It is set only for a block in a file,
    /// which never changes, and is 0 until the block is first cached. Two separate fields take less memory than a
    /// `FullRevision`, which matters because there are many entries and one page of a range read touches hundreds.
    last_main: AtomicI64,
    last_sub: AtomicU32,
    cached: ArcSwapOption<Block>,
}

/// A reference to a block that is being read. A thread can hold up to `MAX_UNCOUNTED_REFS` references to cached blocks
/// without updating reference counts. That saves an access to the block's memory, which is rarely in the CPU cache.
pub(super) struct BlockRef(Guard<Option<Arc<Block>>>);

/// The number of `arc_swap` guards that a thread can hold before further guards fall back to reference counting.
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

/// A guard that counts `bytes` against the cache's memory limit until it is dropped.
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

    /// Returns the cached block and its last revision, or `None` if the block is not cached or ends before `at`. The
    /// caller must call `mark_read` on the block.
    pub(super) fn cached_block(&self, at: FullRevision) -> Option<(BlockRef, FullRevision)> {
        let block = self.cached.load();
        // Prefer the last revision stored in this entry, because reading it from each of many blocks would miss the CPU
        // cache every time. A block in a database row may still grow, so its last revision must come from the block.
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

/// The cache's size accounting and admission policy. The cached blocks themselves are stored in the block index.
pub(super) struct BlockCache {
    bytes: u64,
    charged: Arc<AtomicU64>,
    admission: AdmissionFilter,
    /// First revision of the block at which the next eviction for space resumes.
    space_cursor: Mutex<FullRevision>,
    /// First revision of the block at which the next eviction of idle blocks resumes.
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

    /// Records a cache miss for a block, and returns whether to cache it. A block is admitted only if it also missed
    /// recently.
    pub fn admits(&self, first: FullRevision) -> bool {
        self.admission.check_and_record(first)
    }

    /// Caches a block that was read from `location`, unless the index shows that it has moved since. Returns a
    /// reference to the block in either case.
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

    /// Evicts blocks that have not been read since the previous pass over the index, until the cache is within its
    /// limit. Finding such a block can take a full pass, so each call examines a limited number of entries, and the
    /// next call resumes there.
    fn evict_for_space(&self, index: &RwLock<BlockIndex>) {
        // If the lock is held, another thread is already evicting blocks.
        if self.exceeds_limit()
            && let Some(mut next) = self.space_cursor.try_lock()
        {
            let following = evict_some(index, *next, EvictionReason::Space, |_| self.exceeds_limit());
            *next = following.unwrap_or_default();
        }
    }

    /// Evicts some of the blocks that have not been read since the previous pass over the index. Returns `true` if the
    /// pass is unfinished. Each call evicts only a few blocks, because their memory is returned to the threads that
    /// allocated it, and clients may be waiting for those threads.
    pub fn evict_unread(&self, index: &RwLock<BlockIndex>) -> bool {
        let mut next = self.age_cursor.lock();
        if *next == FullRevision::default() {
            // A new eviction pass starts. Cache misses from before it are too old to indicate frequent use.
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

/// Evicts blocks that have not been read recently, starting at `from` and examining at most `MAX_EXAMINED`. After each
/// block, `should_continue` receives whether it was evicted. Returns the next block to examine, or `None` at the end of
/// the index.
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

/// Remembers recent cache misses in a bitmap that is cleared periodically. Each block hashes to one bit, and collisions
/// are rare. All readers share the filter.
struct AdmissionFilter {
    bits: Box<[AtomicU64]>,
    seen: AtomicUsize,
    capacity: usize,
}

impl AdmissionFilter {
    /// Creates a filter that remembers `capacity` misses, with 64 bits for each to keep collisions rare.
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

    /// Caches a block that holds one change at revision `main`.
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

    /// One page of a range read on a large store touches hundreds of index entries, and few of them are in the CPU
    /// cache.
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

    /// An eviction for space must not make blocks look idle, because they may have just been read.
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
            // The cache may exceed its limit until an eviction pass is complete.
            assert!(cache.charged.load(Ordering::Relaxed) < 72 << 10);
        }
        let cached = cached(&index);
        assert!(cached.len() > 5 && cached.contains(&2) && cached.contains(&2999), "{cached:?}");
        // Replacing an index entry drops its cached block and releases that block's memory charge.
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
        // Simulate a scan of much of the store.
        let admitted = missing.iter().filter(|first| admission.check_and_record(**first)).count();
        assert!(admitted < 40, "{admitted} of 1960 admitted, but only one in 64 may share its bit");
        assert!(!admission.check_and_record(first), "the last request was long ago");
        // Simulate frequently read blocks that fit into the cache.
        missing.truncate(60);
        let mut passes = 0;
        while !missing.is_empty() {
            missing.retain(|first| !admission.check_and_record(*first));
            passes += 1;
        }
        assert!(passes <= 4, "{passes} rounds until all were admitted");
    }
}
