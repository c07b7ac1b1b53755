//! Tests `Blocks` with in-memory rows. Also provides helpers for the store's tests.

mod decoders;

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::block::{Block, BlockEntry, Pair};
use super::rows::BlockLocation;
use super::*;
use crate::storage::row_batch::RowBatch;
use crate::storage::{PairSlice, checksum};

/// In-memory database rows. Writes take effect immediately and never fail.
#[derive(Default)]
struct MemoryRows(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl MemoryRows {
    fn write(&self, batch: RowBatch) {
        let mut rows = self.0.lock();
        for (key, value) in batch.rows {
            match value {
                Some(value) => drop(rows.insert(key, value)),
                None => drop(rows.remove(&key)),
            }
        }
    }
}

impl BlockRows for MemoryRows {
    fn read(&self, key: &[u8], _is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Option<Bytes>, Error> {
        Ok(self.0.lock().get(key).cloned().map(Bytes::from))
    }

    fn visit(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<(), Error> {
        let rows = self.0.lock().clone();
        rows.iter().filter(|(key, _)| key.starts_with(prefix)).try_for_each(|(key, row)| visit(key, row))
    }
}

/// A `Blocks` in a temporary directory, with in-memory rows.
struct Fixture {
    directory: tempfile::TempDir,
    rows: Arc<MemoryRows>,
    blocks: Blocks,
    open: OpenBlock,
}

impl Fixture {
    fn new() -> Self {
        Self::open(tempfile::tempdir().expect("a directory"), Arc::default())
    }

    fn open(directory: tempfile::TempDir, rows: Arc<MemoryRows>) -> Self {
        let files = directory.path().join("files");
        let opened = Blocks::open(directory.path(), files, rows.clone(), 1 << 20, &mut |_| {});
        let blocks = opened.expect("opened");
        let open = blocks.open_block().expect("read");
        Self { directory, rows, blocks, open }
    }

    fn restart(self) -> Self {
        Self::open(self.directory, self.rows)
    }

    /// Writes and publishes `changes` in the same steps as a store batch.
    fn write(&mut self, changes: &[StoredChange]) {
        let pairs = self.blocks.write_pairs(changes).expect("written");
        let added = self.open.add(changes, &pairs);
        let extents = self.blocks.write_blocks(&added).expect("written");
        let mut batch = RowBatch::default();
        let changes = BlockChanges { added, pairs, ..BlockChanges::default() };
        let written = self.blocks.add_rows(changes, extents, &mut batch);
        self.rows.write(batch);
        written.publish(&mut self.blocks.lock_index());
        self.blocks.free_old(&written);
    }

    fn contents(&self) -> Vec<StoredChange> {
        let mut changes = Vec::new();
        let mut visit = |change: &StoredChange| {
            changes.push(change.clone());
            ControlFlow::Continue(())
        };
        self.blocks
            .scan(FullRevision::default(), FullRevision::new(i64::MAX, 0), &mut visit)
            .expect("scanned");
        changes
    }
}

pub fn change(main: i64, sub: u32, length: usize, tombstone: bool) -> StoredChange {
    let byte = u8::try_from(main % 250).expect("below 250");
    StoredChange { at: FullRevision::new(main, sub), tombstone, pair: vec![byte; length].into() }
}

/// Loads every block in the index, with its first revision and location.
fn all_blocks(blocks: &Blocks) -> Vec<(FullRevision, BlockLocation, Block)> {
    let index = blocks.index.read();
    let load = |(first, indexed): (&FullRevision, &cache::IndexEntry)| {
        let block =
            blocks.load((*first, indexed.location), |_| true).expect("loaded").expect("the block exists");
        (*first, indexed.location, block)
    };
    index.iter_from(Bound::Unbounded).map(load).collect()
}

/// Asserts that the bytes counted as in use equal the bytes that blocks reference, so no extent has leaked.
pub fn assert_no_unreferenced_data(blocks: &Blocks) {
    let referenced = all_blocks(blocks).into_iter().flat_map(|(_, location, block)| {
        let in_files = match location {
            BlockLocation::File(block, summary) => [Some(block), summary],
            BlockLocation::Row => [None, None],
        };
        block.entries().map(|entry| entry.extent()).chain(in_files).flatten().collect::<Vec<_>>()
    });
    let referenced: u64 = referenced.map(|extent| u64::from(extent.length)).sum();
    assert_eq!(blocks.usage().values().map(|usage| usage.used_bytes).sum::<u64>(), referenced);
}

/// Asserts that `visit_ascending` and `read` return the same changes, including for revisions that do not exist.
pub fn assert_batch_reads_equal_single_reads(blocks: &Blocks, last: i64, step: usize) {
    let all = (0..=last + 1).flat_map(|main| (0..4).map(move |sub| FullRevision::new(main, sub)));
    let wanted: Vec<_> = all.step_by(step).collect();
    let mut together = Vec::new();
    let mut visit = |found: Option<PairSlice<'_>>| together.push(found.map(PairSlice::to_bytes));
    blocks.visit_ascending(&wanted, true, &mut visit).expect("read");
    assert_eq!(together.len(), wanted.len());
    for (at, together) in wanted.iter().zip(together) {
        let single = blocks.read(*at).expect("read").map(|change| change.pair);
        assert!(single == together, "{at:?}, every {step}th");
    }
}

/// Makes `blocks` start a new file once the current one reaches `bytes`.
pub fn limit_file_size(blocks: &mut Blocks, bytes: u64) {
    blocks.files.file_bytes = bytes;
}

pub fn are_any_cached(blocks: &Blocks) -> bool {
    blocks.index.read().iter_from(Bound::Unbounded).any(|(_, indexed)| indexed.is_cached())
}

/// Returns the key and value of a random block row. Its checksum is valid, but its contents may not be.
pub fn random_row(random: &mut SmallRng) -> (Vec<u8>, Vec<u8>) {
    let numbers = [0, 1, 2, 3, 500, i64::MAX - 1, i64::MAX, -1, i64::MIN];
    let subs = [0, 1, u32::MAX];
    let mut at = || FullRevision::new(numbers[random.random_range(0..9)], subs[random.random_range(0..3)]);
    let (first, second) = (at(), at());
    let length = random.random_range(0..60);
    let bytes: Vec<u8> = (0..length).map(|_| random.random()).collect();
    let row = match random.random_range(0..5) {
        0 => checksum::seal(&bytes),
        1 | 2 => {
            let changes = [first, second].map(|at| BlockEntry {
                at,
                tombstone: random.random(),
                pair: Pair::Inline(bytes.clone().into()),
            });
            block::encode(&changes)
        }
        3 => {
            let extent =
                Extent { file: random.random_range(0..3), start: random.random(), length: random.random() };
            if random.random() {
                rows::encode_location(extent, random.random::<bool>().then_some(extent))
            } else {
                block::encode(&[BlockEntry { at: first, tombstone: false, pair: Pair::External(extent) }])
            }
        }
        _ => checksum::seal(&[&[0; 4], bytes.as_slice()].concat()),
    };
    (rows::key(first), row)
}

#[test]
fn reread_blocks_are_cached_only_with_fills_cache() {
    let mut fixture = Fixture::new();
    fixture.write(&(1..=200).map(|main| change(main, 0, 900, false)).collect::<Vec<_>>());
    let wanted: Vec<_> = (1..=200).map(|main| FullRevision::new(main, 0)).collect();
    let in_files =
        |indexed: &cache::IndexEntry| indexed.location != BlockLocation::Row && indexed.is_cached();
    for fills_cache in [false, true] {
        // The second range lies in a single block, which is read without its neighbours.
        for wanted in [&wanted[..], &wanted[50..51]].repeat(3) {
            let mut visit = |found: Option<PairSlice<'_>>| assert!(found.is_some());
            fixture.blocks.visit_ascending(wanted, fills_cache, &mut visit).expect("read");
        }
        assert_eq!(
            fixture.blocks.index.read().iter_from(Bound::Unbounded).any(|(_, indexed)| in_files(indexed)),
            fills_cache
        );
    }
}

#[test]
fn adjacent_wanted_blocks_are_read_at_once() {
    let mut fixture = Fixture::new();
    let changes: Vec<_> = (1..=1000).map(|main| change(main, 0, 1000, false)).collect();
    let wanted: Vec<_> = changes.iter().map(|change| change.at).collect();
    fixture.write(&changes);
    let blocks = all_blocks(&fixture.blocks);
    let (first, BlockLocation::File(extent, _), _) = blocks[0] else { panic!("a full block is in a file") };
    let together = |wanted: &[FullRevision]| {
        fixture.blocks.adjacent_extent(first, extent, wanted).length / extent.length
    };
    assert!((10..=16).contains(&together(&wanted)), "{}", together(&wanted));
    let third = blocks[2].0;
    assert_eq!(together(&[first, third]), 1, "the second is not wanted");
    assert_eq!(together(&[first, blocks[1].2.last(), third]), 3);
    // Two misses get the second block cached. A cached block is not read again, so it ends the combined read.
    (0..2).for_each(|_| assert!(fixture.blocks.read(blocks[1].0).expect("read").is_some()));
    assert_eq!(together(&wanted), 1);
    assert_batch_reads_equal_single_reads(&fixture.blocks, 1000, 1);
}

/// A compaction loads all pairs of a block, so large pairs must count for its size.
#[test]
fn a_block_has_few_large_pairs() {
    let mut fixture = Fixture::new();
    for (main, length) in (1..=64).zip([1 << 20, 1 << 20, 40 << 10].into_iter().cycle()) {
        fixture.write(&[change(main, 0, length, false)]);
    }
    let before = fixture.contents();
    let fixture = fixture.restart();
    for (first, _, block) in all_blocks(&fixture.blocks) {
        let bytes: u64 =
            block.entries().filter_map(|entry| entry.extent()).map(|extent| u64::from(extent.length)).sum();
        assert!(bytes <= 3 << 20, "{first:?}: {bytes}");
    }
    assert_eq!(before.len(), 64);
    assert!(fixture.contents() == before);
}
