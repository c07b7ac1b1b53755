//! The on-disk implementation of `Store`. It combines two independent parts. `engine` is a database of rows, based on
//! sled. `blocks` packs revisions into blocks, which it keeps in files and in rows.
//!
//! A write has three steps. First, `blocks` writes closed blocks to files and adds its rows to a batch. Next, `engine`
//! writes the batch, which also contains the rows of the small tables. Finally, `blocks` publishes the new revisions to
//! readers. Reads go to `blocks`, which accesses rows through the trait `BlockRows`.
//!
//! ```text
//! CURRENT                   "decklog store 2 SUM N": db-N is live; SUM is the CRC32C of N (u64, big endian)
//! db-N/                     the database with the rows below; a startup or defragmentation writes the next one
//! blocks-G/1, 2, ...        closed blocks and large pairs; G is N / 2^32, and a received snapshot starts the next G
//! blocks-G/outlines-1, ...  block summaries (blocks without values), for a fast startup
//! blocks-G/suspect          empty; corruption was found, so the next startup reads all values
//! ballast                   48 MiB that are reserved for a full disk
//! ```
//!
//! Each row's value starts with the CRC32C (u32, little endian) of its remaining bytes. Numbers in keys are big endian.
//!
//! | row | key | value after the checksum |
//! | --- | --- | --- |
//! | block | `b`, its first revision: main i64, sub u32 | count u32, changes, as in `blocks/block.rs` |
//! | block in a file | `b`, its first revision | 0 u32, its extent, and that of its summary if it has one |
//! | summary of a large pair | `o`, its extent | as in `blocks/pair_summary.rs` |
//! | table | `t`, table u8, key | as in `store/tables.rs` |
//! | applied entry | `a` | index, term, bytes in use: u64, big endian |
//! | checksum of the other rows | `as` | u64, big endian, as in `engine/row_checksum.rs` |
//!
//! An extent is file, start and length, each u32 and little endian.

mod cleaner;
mod commit;
mod opening;
mod tables;
#[cfg(test)]
mod tests;

use std::ops::{ControlFlow, RangeInclusive};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

pub(crate) use crate::base::system::memory as available_memory;
pub(super) use tables::key as table_key;

use super::blocks::{BlockChanges, BlockRows, Blocks, CompactedSlice, OpenBlock, add_pair_summaries};
use super::engine::{AppliedRow, BallastShare, Engine};
use super::row_batch::RowBatch;
use super::{
    Error, Removal, Sizes, Store, StoreBatch, StoredChange, Table, VisitPair, VisitRow, change_size,
};
use crate::base::ids::{FullRevision, LogPosition};
use crate::base::memory;
use cleaner::Goal;
use commit::{StoreWriter, WriteState};

/// One compaction slice (step) examines the memory limit divided by this number, clamped to `SLICE_BYTES`. Each slice
/// costs two fsyncs, so larger slices are faster.
const SLICE_MEMORY_DIVISOR: usize = 256;
const SLICE_BYTES: RangeInclusive<u64> = 2 << 20..=8 << 20;
/// Bytes that one compaction slice examines on a nearly full disk, where its output must fit into the ballast (the
/// reserve file).
const NEARLY_FULL_SLICE_BYTES: u64 = 256 << 10;

/// The block cache gets the available memory divided by this number, clamped to `CACHE_BYTES`. In a measurement with 1
/// M randomly overwritten keys, reading a page of keys cost three times as much CPU with 64 MiB as with 512 MiB. More
/// than 512 MiB gains little.
const CACHE_DIVISOR: u64 = 8;
const CACHE_BYTES: RangeInclusive<u64> = 32 << 20..=512 << 20;
/// If sled's pages do not all fit into memory, its cache gets the available memory divided by this number, clamped to
/// `ENGINE_CACHE_BYTES`. sled counts the pages' size on disk; in memory, small rows take three times as much.
const ENGINE_CACHE_DIVISOR: u64 = 64;
const ENGINE_CACHE_BYTES: RangeInclusive<u64> = 1 << 20..=256 << 20;

/// Cache sizes of a `DiskStore`, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskStoreOptions {
    /// Size of the cache for decoded blocks that are read repeatedly.
    pub cache_bytes: u64,
    /// Size of sled's page cache. It applies only if the rows would need over eight times this much memory when the
    /// store is opened. Otherwise all pages stay in memory.
    pub engine_cache_bytes: u64,
}

impl Default for DiskStoreOptions {
    /// Returns small cache sizes that suit command-line tools, which rarely read a block twice.
    fn default() -> Self {
        Self { cache_bytes: *CACHE_BYTES.start(), engine_cache_bytes: *CACHE_BYTES.start() }
    }
}

impl DiskStoreOptions {
    /// Returns cache sizes that suit the memory available to this process.
    pub fn for_this_machine() -> Self {
        let memory = memory::limit().map_or_else(available_memory, |bytes| bytes as u64);
        let part =
            |divisor: u64, bytes: RangeInclusive<u64>| (memory / divisor).clamp(*bytes.start(), *bytes.end());
        Self {
            cache_bytes: part(CACHE_DIVISOR, CACHE_BYTES),
            engine_cache_bytes: part(ENGINE_CACHE_DIVISOR, ENGINE_CACHE_BYTES),
        }
    }
}

/// A `Store` in a directory, whose entire contents it owns. One thread calls the writing methods, and any thread may
/// read.
pub struct DiskStore {
    directory: PathBuf,
    engine: Arc<Engine>,
    blocks: Blocks,
    writer: Mutex<StoreWriter>,
    in_use: AtomicU64,
    on_disk: AtomicU64,
}

impl DiskStore {
    fn write_slice(&self, writer: &mut StoreWriter, slice: CompactedSlice) -> Result<(), Error> {
        if slice.changes.removed.is_empty() {
            return Ok(());
        }
        let AppliedRow { position, in_use } = writer.state.applied;
        let applied = AppliedRow { position, in_use: in_use.saturating_sub(slice.dropped_bytes) };
        let after = WriteState { applied, open: OpenBlock::default() };
        self.commit(writer, RowBatch::default(), after, slice.changes, BallastShare::Compaction)?;
        // Flush immediately, because the space of the removed blocks can be reclaimed only after the batch is durable.
        self.flush_batch(writer)?;
        self.update_size();
        Ok(())
    }

    fn update_size(&self) {
        self.on_disk.store(self.engine.size_on_disk() + self.blocks.size_on_disk(), Ordering::Release);
    }
}

fn slice_bytes() -> u64 {
    let share = memory::limit().map_or(0, |bytes| bytes / SLICE_MEMORY_DIVISOR);
    (share as u64).clamp(*SLICE_BYTES.start(), *SLICE_BYTES.end())
}

impl Store for DiskStore {
    fn applied(&self) -> LogPosition {
        self.writer.lock().state.applied.position
    }

    fn write(&self, batch: &StoreBatch) -> Result<(), Error> {
        let mut writer = self.writer.lock();
        self.begin_batch(&mut writer)?;
        // A batch without new revisions may use more of the ballast (the reserve file), because it is small or
        // completes a compaction.
        let share =
            if batch.changes.is_empty() { BallastShare::Compaction } else { BallastShare::StoreBatch };
        // The cleaner, which reclaims block file space, must copy data before it can free any. If new revisions used up
        // the space for those copies, the disk would stay full forever.
        if share == BallastShare::StoreBatch
            && self.file_to_empty(&writer, Goal::WorkingSpace).is_some()
            && self.engine.spare_bytes() == 0
        {
            return Err(Error::Full { path: self.directory.display().to_string() });
        }
        let (mut rows, mut after) = (RowBatch::default(), writer.state.clone());
        let bytes: u64 = batch.changes.iter().map(change_size).sum();
        let in_use = (after.applied.in_use + bytes).saturating_add_signed(self.table_growth(batch)?);
        tables::add_rows(&batch.tables, &mut rows);
        let pairs = self.engine.with_ballast(share, || self.blocks.write_pairs(&batch.changes))?;
        add_pair_summaries(&batch.changes, &pairs, &mut rows);
        let added = after.open.add(&batch.changes, &pairs);
        after.applied = AppliedRow { position: batch.applied, in_use };
        self.commit(&mut writer, rows, after, BlockChanges { added, pairs, ..BlockChanges::default() }, share)
    }

    fn flush(&self) -> Result<LogPosition, Error> {
        let mut writer = self.writer.lock();
        self.prepare_to_write(&mut writer)?;
        self.flush_batch(&mut writer)?;
        self.update_size();
        Ok(writer.state.applied.position)
    }

    fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        self.blocks.read(at)
    }

    fn read_once(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        self.blocks.read_once(at)
    }

    fn visit_ascending(
        &self,
        wanted: &[FullRevision],
        fills_cache: bool,
        found: &mut VisitPair<'_>,
    ) -> Result<(), Error> {
        self.blocks.visit_ascending(wanted, fills_cache, found)
    }

    fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        self.blocks.scan(from, to, visit)
    }

    fn table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.read_table(table)
    }

    fn remove(
        &self,
        removal: &Removal<'_>,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, Error> {
        let mut writer = self.writer.lock();
        // A compaction slice (step) writes new blocks but frees no file space; only the cleaner does. If the cleaner is
        // behind, run a cleaner step instead, and let the caller repeat this slice.
        match self.clean_for(&mut writer, Goal::for_removal(removal)) {
            Ok(true) => return Ok(Some(removal.from)),
            // Continue compacting even if there is no disk space to reclaim files by copying their live data. This
            // compaction step may leave files without live data, which can be freed without copying.
            Ok(false) | Err(Error::Full { .. }) => {}
            Err(fault) => return Err(fault),
        }
        if removal.from >= removal.end() {
            return Ok(None);
        }
        self.begin_batch(&mut writer)?;
        // Close the open (newest) block, so that it can be compacted like any other.
        writer.state.open = OpenBlock::default();
        let max_bytes = if self.engine.is_nearly_full() { NEARLY_FULL_SLICE_BYTES } else { slice_bytes() };
        let slice = self.blocks.compact(removal, max_bytes, keep)?;
        let next = slice.next;
        self.write_slice(&mut writer, slice)?;
        // After its last step, report the compaction as unfinished until enough space has been reclaimed to bring the
        // block files within their size limit.
        let at_end = Removal { from: removal.end(), ..*removal };
        Ok(next.or_else(|| self.file_to_empty(&writer, Goal::for_removal(&at_end)).map(|_| at_end.from)))
    }

    fn scrub(&self, from: FullRevision, bytes: u64) -> Result<Option<FullRevision>, Error> {
        self.blocks.scrub(from, bytes)
    }

    fn scrub_rows(&self, on_progress: &dyn Fn()) -> Result<bool, Error> {
        self.flush()?;
        self.engine.scrub(on_progress)
    }

    fn copy_rows(&self, on_progress: &dyn Fn()) -> Result<super::RowCheck, Error> {
        self.flush().map(|_| self.engine.copy_rows(on_progress))
    }

    fn check_reads(&self) -> Result<(), Error> {
        self.blocks.check_reads()
    }

    fn evict_unread(&self) -> bool {
        self.blocks.evict_unread()
    }

    fn clean(&self) -> Result<bool, Error> {
        self.clean_for(&mut self.writer.lock(), Goal::Margin)
    }

    fn record_verified(&self, next: Option<FullRevision>) {
        let unverified = &mut self.writer.lock().cleaner.unverified;
        *unverified = unverified.zip(next).map(|(known, next)| known.max(next));
    }

    fn sizes(&self) -> Sizes {
        Sizes { on_disk: self.on_disk.load(Ordering::Acquire), in_use: self.in_use.load(Ordering::Acquire) }
    }

    fn check_space(&self, bytes: u64) -> Result<(), Error> {
        // After a failed write, the database accepts nothing until it is reopened, however much space there is.
        self.prepare_to_write(&mut self.writer.lock())?;
        self.engine.check_space(bytes)
    }

    fn is_nearly_full(&self) -> bool {
        self.engine.is_nearly_full()
    }

    fn activate(&self) -> Result<(), Error> {
        self.engine.activate()
    }

    fn discard(&self) {
        self.engine.discard();
    }

    fn defragment(&self, bytes: u64) -> Result<bool, Error> {
        let mut writer = self.writer.lock();
        let cleaned =
            self.begin_batch(&mut writer).and_then(|()| self.clean_for_defragmentation(&mut writer));
        let more = cleaned.and_then(|has_cleaned| Ok(has_cleaned || self.engine.defragment(bytes)?));
        if !matches!(more, Ok(true)) {
            writer.cleaner.to_defragment = None;
            self.update_size();
        }
        if matches!(more, Err(Error::Full { .. })) {
            self.engine.abandon_copy()?;
        }
        more
    }
}

impl BlockRows for Engine {
    fn read(&self, key: &[u8], is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Option<Bytes>, Error> {
        self.get_wanted(key, is_wanted)
    }

    fn visit(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<(), Error> {
        self.scan(prefix, visit)
    }
}
