//! On-disk storage: the store (the equivalent of etcd's backend) and the write-ahead log (WAL). This module handles
//! bytes and their checksums, and knows nothing about keys, leases or raft. Only this module opens data files.
//!
//! `store` implements the `Store` trait on disk. It combines `blocks`, which holds the revisions, with `engine`, an
//! embedded database for everything else. `wal` is the WAL. `checksum` protects the data that these modules write.
//!
//! A *change* is a put or a deletion (*tombstone*), addressed by its `FullRevision`. A *pair* is an encoded `KeyValue`.
//! A *row* is a key and value in the embedded database. The *writer thread* is the only thread that modifies a store.
//! docs/internals/store.md defines the other terms.

mod access;
mod blocks;
mod btrfs;
mod change_list;
pub mod checksum;
pub mod datadir;
pub(crate) mod device;
pub mod disk;
mod engine;
mod etcd_versions;
mod hang_detector;
mod memory;
mod removal;
mod row_batch;
pub(crate) mod salvage;
mod store;
pub mod wal;

use std::ops::{ControlFlow, Range};
use std::path::Path;

use bytes::Bytes;

pub use access::check_writable;
pub use blocks::fuzzing;
pub(crate) use change_list::{ChangeList, ListedChange};
pub use engine::panics_are_caught_here;
pub(crate) use etcd_versions::EtcdVersions;
pub(crate) use hang_detector::{HangDetector, WatchedThread};
pub use memory::MemoryStore;
pub use removal::{Effort, Removal};
pub(crate) use store::available_memory;
pub use store::{DiskStore, DiskStoreOptions};

use crate::base::ids::{FullRevision, LogPosition};

/// An I/O error or data corruption. Looking up data that does not exist is not an error: such methods return an
/// `Option`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {source}")]
    Io { path: String, source: std::io::Error },
    /// Stored bytes have a wrong checksum or format. Corrupt bytes are never returned as data.
    #[error("{location} is damaged: {detail}")]
    Damaged { location: String, detail: String },
    /// The WAL is intact, but belongs to another member or cluster. It has not been modified.
    #[error("the WAL in {path} belongs to {found}, but this is {expected}")]
    ForeignLog { path: String, found: wal::Owner, expected: wal::Owner },
    /// The disk is full. No part of the write is kept, and the write can be retried.
    #[error("{path}: no space left on the device")]
    Full { path: String },
    /// Another process holds the data directory.
    #[error("{path} is in use by another process")]
    Locked { path: String },
}

/// One stored change: the value of a key at a revision, or its deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChange {
    pub at: FullRevision,
    pub tombstone: bool,
    /// The encoded `mvccpb.KeyValue`; for a tombstone only its key is set.
    pub pair: Bytes,
}

/// A change that may lack its value, as read from a block summary at startup. It has all that the key index needs.
#[derive(Clone, Copy, Debug)]
pub struct OutlinedChange<'a> {
    pub at: FullRevision,
    pub tombstone: bool,
    /// The encoded `mvccpb.KeyValue`, possibly without its value.
    pub pair: &'a [u8],
    /// Size of the complete encoded `KeyValue`, including its value.
    pub pair_bytes: usize,
}

impl<'a> From<&'a StoredChange> for OutlinedChange<'a> {
    fn from(StoredChange { at, tombstone, pair }: &'a StoredChange) -> Self {
        Self { at: *at, tombstone: *tombstone, pair, pair_bytes: pair.len() }
    }
}

/// A callback that receives every change in a store while the store is being opened.
pub type VisitChange<'a> = dyn FnMut(OutlinedChange<'_>) + 'a;

/// The store's small tables, comparable to etcd's buckets. Revisions are stored separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    Meta,
    Lease,
    Alarm,
    Member,
    Auth,
}

/// A write to one row of a small table. If `value` is `None`, the row is removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableWrite {
    pub table: Table,
    pub key: Bytes,
    pub value: Option<Bytes>,
}

/// All changes made by a run of consecutive raft entries, up to and including the entry `applied`.
#[derive(Clone, Debug, Default)]
pub struct StoreBatch {
    pub applied: LogPosition,
    /// Sorted by revision. All revisions are higher than those already in the store.
    pub changes: Vec<StoredChange>,
    /// Table writes, in the order in which they apply. The last write to a key wins.
    pub tables: Vec<TableWrite>,
}

/// Sizes of the store in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Size of all files on disk.
    pub on_disk: u64,
    /// Logical size: the encoded revisions and table rows that have not been removed (`dbSizeInUse`).
    pub in_use: u64,
}

/// An encoded key-value pair, and the buffer that contains it.
#[derive(Clone, Copy)]
pub struct PairSlice<'a> {
    pub buffer: &'a Bytes,
    pub pair: &'a [u8],
}

impl<'a> PairSlice<'a> {
    /// Wraps a key-value pair that occupies its entire buffer.
    pub fn alone(pair: &'a Bytes) -> Self {
        Self { buffer: pair, pair }
    }

    /// Returns the key-value pair without copying it. The result keeps the entire buffer in memory.
    pub fn to_bytes(self) -> Bytes {
        self.buffer.slice_ref(self.pair)
    }
}

/// A callback of a batched read. It is called once per requested revision with that key-value pair, or with `None` if
/// the store does not have it.
pub type VisitPair<'a> = dyn FnMut(Option<PairSlice<'_>>) + 'a;

/// A deferred integrity check of a copy of the embedded database's rows, which may run on any thread. Returns `true` if
/// the rows are intact, `false` if the copy could not be made or opened (usually for lack of space), and `Damaged` if
/// they are corrupt.
pub type RowCheck = Box<dyn FnOnce() -> Result<bool, Error> + Send>;

/// A callback that receives the key and value of a database row.
type VisitRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Error> + 'a;

/// Persistent storage of the replicated state. One thread writes. Any thread may read, also during a write.
///
/// Batches are atomic: after a crash, the store holds the state at a batch boundary. That state includes at least all
/// batches written before the last completed `flush`. The exception is a staged store, which is still being populated:
/// after an error or a crash during a write, it must be discarded.
pub trait Store: Send + Sync + 'static {
    /// Returns the raft log position of the last written batch, or of the recovered state if nothing has been written
    /// since the store was opened.
    fn applied(&self) -> LogPosition;

    /// Writes one batch atomically. It is durable after `flush`.
    fn write(&self, batch: &StoreBatch) -> Result<(), Error>;

    /// Makes all written batches durable, and returns the raft log position of the last one.
    fn flush(&self) -> Result<LogPosition, Error>;

    /// Reads the change at revision `at`, if it exists.
    fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, Error>;

    /// Reads the change at revision `at`, with the hint that it is unlikely to be read again, although adjacent changes
    /// may be read next.
    fn read_once(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        self.read(at)
    }

    /// Reads the changes in `wanted`, which must be sorted and may contain duplicates. Calls `found` once per element,
    /// in order, and stops at the first error. If `fills_cache` is set, data that is read repeatedly may be cached.
    fn visit_ascending(
        &self,
        wanted: &[FullRevision],
        fills_cache: bool,
        found: &mut VisitPair<'_>,
    ) -> Result<(), Error>;

    /// Visits the changes in `from..to` in ascending order, until `visit` breaks.
    fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error>;

    /// Returns all rows of a small table, in key order.
    fn table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// Removes the changes within `removal.ranges` for which `keep` returns `false`. Returns the `from` for the next
    /// call, or `None` when finished. An interrupted removal can be repeated.
    fn remove(
        &self,
        removal: &Removal<'_>,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, Error>;

    /// Verifies about `bytes` of changes by reading them from the device, bypassing the page cache. Returns the `from`
    /// for the next call, or `None` when finished. Only the writer thread may call this method.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    fn scrub(&self, from: FullRevision, bytes: u64) -> Result<Option<FullRevision>, Error>;

    /// Verifies that a restart would find all database rows intact on the device, and rewrites them if not. Returns
    /// `false` if the check was skipped, usually for lack of space for a temporary copy. Calls `on_progress` after each
    /// step. Only the writer thread may call this method.
    ///
    /// # Errors
    /// `Damaged` if the rows cannot be rewritten; `Full`; I/O errors.
    fn scrub_rows(&self, on_progress: &dyn Fn()) -> Result<bool, Error>;

    /// Copies the database rows from the device, and returns a check that verifies the copy. The writer thread only
    /// does the copying, so the check can run on another thread. Unlike `scrub_rows`, it does not rewrite corrupt rows.
    ///
    /// # Errors
    /// `Full`; I/O errors.
    fn copy_rows(&self, on_progress: &dyn Fn()) -> Result<RowCheck, Error>;

    /// Retries a read that failed with corruption on a reader thread, so that the writer thread learns of the
    /// corruption if it persists.
    ///
    /// # Errors
    /// `Damaged`.
    fn check_reads(&self) -> Result<(), Error>;

    /// Runs one step of an eviction pass, which drops cached data that has not been read since the previous pass.
    /// Returns `true` if the pass is unfinished, so the next call should follow soon. After `false`, the next call
    /// starts a new pass.
    fn evict_unread(&self) -> bool;

    /// Runs one step of reclaiming the space of removed changes in block files. Returns `false` if there was nothing to
    /// do. Frees nothing until `record_verified` has reported that all values were verified after startup. Only the writer
    /// thread may call this method.
    fn clean(&self) -> Result<bool, Error>;

    /// Records that all values before revision `next` have been read and verified since startup. `None` means all
    /// values.
    fn record_verified(&self, next: Option<FullRevision>);

    fn sizes(&self) -> Sizes;

    /// Checks that another `bytes` fit on the disk, without counting the space reserved for requests that free space.
    /// Even if the check fails, `write` can still use that reserve for a while.
    ///
    /// # Errors
    /// `Full` if they do not fit; I/O errors.
    fn check_space(&self, bytes: u64) -> Result<(), Error>;

    /// Checks whether the disk is nearly full. If so, callers should accept no more data than the store can write soon.
    fn is_nearly_full(&self) -> bool;

    /// Turns a staged store (one that is being populated, for example from a snapshot) into the live store that startup
    /// opens, and removes the files of the old store. Does nothing if this store is already live.
    fn activate(&self) -> Result<(), Error>;

    /// Removes the files of a staged store (one that was never activated). Files that cannot be removed immediately are
    /// removed when the next staged store is created, or at the next startup.
    fn discard(&self);

    /// Runs one defragmentation step, which copies about `bytes`. Returns `true` if more steps are needed. Reads and
    /// writes may continue between steps.
    fn defragment(&self, bytes: u64) -> Result<bool, Error>;
}

/// Visits one chunk (about 1 MiB) of the changes in `range`. Returns the revision at which the next call continues, or
/// `None` when finished.
pub(crate) fn scan_chunk(
    store: &(impl Store + ?Sized),
    range: Range<FullRevision>,
    visit: &mut dyn FnMut(&StoredChange),
) -> Result<Option<FullRevision>, Error> {
    const CHUNK_BYTES: u64 = if cfg!(test) { 64 << 10 } else { 1 << 20 };
    let (mut bytes, mut next) = (0, None);
    store.scan(range.start, range.end, &mut |change| {
        visit(change);
        bytes += change_size(change);
        next = (bytes >= CHUNK_BYTES).then(|| change.at.successor());
        if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(next)
}

/// Size of a revision key in etcd's backend, which each change adds to the logical size.
pub(crate) const CHANGE_KEY_BYTES: u64 = 17;

/// Returns the bytes that a change adds to the store's logical size (`dbSizeInUse`).
fn change_size(change: &StoredChange) -> u64 {
    CHANGE_KEY_BYTES + change.pair.len() as u64
}

/// Returns the bytes that a table row adds to the store's logical size (`dbSizeInUse`).
fn row_size(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

/// Prefixes the location in a `Damaged` error with `directory`, because decoders only know which row or block is
/// corrupt.
fn locate_damage<T>(directory: &Path, decoded: Result<T, Error>) -> Result<T, Error> {
    decoded.map_err(|error| match error {
        Error::Damaged { location, detail } => {
            Error::Damaged { location: format!("{}, {location}", directory.display()), detail }
        }
        other => other,
    })
}
