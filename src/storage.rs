//! Storage on disk: the store and the log. This module owns bytes and their checksums. It knows nothing of keys, leases
//! or raft. Only this module opens data files.
//!
//! `store` has the store on disk. It joins `blocks`, which hold the revisions, and `engine`, a database for all else.
//! `wal` is the log. `checksum` seals what all of them write.

mod access;
mod blocks;
mod btrfs;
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

pub use access::{LOST_AND_FOUND, check_writable};
#[doc(hidden)]
pub use blocks::fuzzing;
pub use engine::panics_are_caught_here;
pub(crate) use etcd_versions::EtcdVersions;
pub(crate) use hang_detector::{HangDetector, WatchedThread};
#[doc(hidden)]
pub use memory::MemoryStore;
pub(crate) use removal::{Effort, Removal};
pub(crate) use store::available_memory;
pub use store::{DiskStore, DiskStoreOptions};
// The names of 0.1.0.
#[doc(hidden)]
pub use {PairSlice as FoundPair, StoreBatch as Round, VisitPair as FoundPairs};

use crate::base::ids::{FullRevision, LogPosition, Revision};

#[deprecated(since = "0.2.0", note = "use `DiskStore`")]
pub type SledStore = DiskStore;
#[deprecated(since = "0.2.0", note = "use `DiskStoreOptions`")]
pub type SledOptions = DiskStoreOptions;

/// An I/O error or damaged data. Missing data is no error: methods return an `Option`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {source}")]
    Io { path: String, source: std::io::Error },
    /// Bytes with a wrong checksum or format. They are never used as data.
    #[error("{place} is damaged: {detail}")]
    Damaged { place: String, detail: String },
    /// An intact log of another member or cluster. It was not changed.
    #[error("the WAL in {path} belongs to {found}, but this is {expected}")]
    ForeignLog { path: String, found: wal::Owner, expected: wal::Owner },
    /// The disk is full. Nothing of the write is kept, and the write can be repeated.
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

/// A change with the details that an index needs.
#[derive(Clone, Copy, Debug)]
pub struct OutlinedChange<'a> {
    pub at: FullRevision,
    pub tombstone: bool,
    /// The encoded `mvccpb.KeyValue`, perhaps without its value.
    pub pair: &'a [u8],
    /// Size of the whole pair with its value.
    pub pair_bytes: usize,
}

impl<'a> From<&'a StoredChange> for OutlinedChange<'a> {
    fn from(StoredChange { at, tombstone, pair }: &'a StoredChange) -> Self {
        Self { at: *at, tombstone: *tombstone, pair, pair_bytes: pair.len() }
    }
}

/// A callback for every change of a store that is being opened.
pub type VisitChange<'a> = dyn FnMut(OutlinedChange<'_>) + 'a;

/// The small tables. Revisions are stored separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    Meta,
    Lease,
    Alarm,
    Member,
    Auth,
}

/// A change of one row in a small table. Without a value, the row is removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableWrite {
    pub table: Table,
    pub key: Bytes,
    pub value: Option<Bytes>,
}

/// All changes of consecutive log entries, up to and including `applied`.
#[derive(Clone, Debug, Default)]
pub struct StoreBatch {
    pub applied: LogPosition,
    /// In ascending order of revisions, all of them above those in the store.
    pub changes: Vec<StoredChange>,
    /// In order. A later write of the same key wins.
    pub tables: Vec<TableWrite>,
}

/// Sizes of the store in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Size of all files on disk.
    pub on_disk: u64,
    /// Encoded revisions and table rows that were not removed.
    pub in_use: u64,
}

/// An encoded pair, and the buffer that contains it.
#[derive(Clone, Copy)]
pub struct PairSlice<'a> {
    pub buffer: &'a Bytes,
    pub pair: &'a [u8],
}

impl<'a> PairSlice<'a> {
    /// A pair that fills its buffer.
    pub fn alone(pair: &'a Bytes) -> Self {
        Self { buffer: pair, pair }
    }

    /// The pair without a copy. It keeps the whole buffer in memory.
    pub fn to_bytes(self) -> Bytes {
        self.buffer.slice_ref(self.pair)
    }
}

/// A callback that gets one pair per call, or `None` for a change that does not exist.
pub type VisitPair<'a> = dyn FnMut(Option<PairSlice<'_>>) + 'a;

/// Verifies a copy of the rows, on any thread. Returns whether there was room for it, or `Damaged`.
type RowCheck = Box<dyn FnOnce() -> Result<bool, Error> + Send>;

/// A callback for key and value of a database row.
type VisitRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Error> + 'a;

/// Persistent storage of the replicated state. One thread writes. Any thread may read, also during a write.
///
/// After a crash, the store holds the state after a whole number of batches. It includes at least the batches before
/// the last completed `flush`.
pub trait Store: Send + Sync + 'static {
    /// The log position of the newest batch. After opening, the position of the recovered state.
    fn applied(&self) -> LogPosition;

    /// Writes one batch atomically. It is durable after `flush`.
    fn write(&self, batch: &StoreBatch) -> Result<(), Error>;

    /// Makes all earlier batches durable and returns the position that they reach.
    fn flush(&self) -> Result<LogPosition, Error>;

    /// Reads one change.
    fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, Error>;

    /// Like `read`, for a change that is unlikely to be read again, whereas its neighbours may be wanted next.
    fn read_once(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        self.read(at)
    }

    /// Passes the pairs of sorted changes to `found`: one call for each change, in order, until an error. A change may
    /// occur several times. The flag allows repeatedly read data to stay in memory.
    fn visit_ascending(
        &self,
        wanted: &[FullRevision],
        _fills_cache: bool,
        found: &mut VisitPair<'_>,
    ) -> Result<(), Error> {
        for at in wanted {
            let change = self.read(*at)?;
            found(change.as_ref().map(|change| PairSlice::alone(&change.pair)));
        }
        Ok(())
    }

    /// Visits the changes in `from..to` in ascending order, until `visit` breaks.
    fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error>;

    /// All rows of a small table, in key order.
    fn table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// Removes the changes in `from..=through` that `keep` refuses. A call examines about `limit` changes. It returns
    /// where the next call continues, or `None` at the end. An interrupted removal can be repeated.
    fn retain(
        &self,
        from: FullRevision,
        through: Revision,
        limit: usize,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, Error>;

    /// Like `retain`, but `keep` gets only the changes in `ranges`, which are sorted and do not overlap. All others
    /// stay, and need not be read.
    fn retain_within(
        &self,
        ranges: &[Range<Revision>],
        from: FullRevision,
        through: Revision,
        limit: usize,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, Error> {
        let full =
            |range: &Range<Revision>| FullRevision::start_of(range.start)..FullRevision::start_of(range.end);
        let ranges: Vec<_> = ranges.iter().map(full).collect();
        self.remove(&Removal { ranges: &ranges, from, through, limit, effort: Effort::Full }, keep)
    }

    /// Like `retain_within`, with ranges that may end within a revision.
    #[doc(hidden)]
    fn remove(
        &self,
        removal: &Removal<'_>,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, Error> {
        let Removal { from, through, limit, .. } = *removal;
        self.retain(from, through, limit, &mut |change| !removal.covers(change.at) || keep(change))
    }

    /// Verifies about a megabyte of changes by reading them. The first call passes the default revision. Each call
    /// returns where the next one continues, or `None` at the end.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    fn verify(&self, from: FullRevision) -> Result<Option<FullRevision>, Error> {
        scan_chunk(self, from..FullRevision::start_of(Revision(i64::MAX)), &mut |_| {})
    }

    /// Like `verify`, but for about `bytes` of all changes, and as the device has them. For the writing thread.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    fn scrub(&self, _from: FullRevision, _bytes: u64) -> Result<Option<FullRevision>, Error> {
        Ok(None)
    }

    /// Verifies that a start would find all rows on the device, and rewrites them otherwise. For the writing thread.
    /// The callback runs after each part of the work. Returns `false` if there is no room for it.
    ///
    /// # Errors
    /// `Damaged` if the rows cannot be rewritten; `Full`; I/O errors.
    fn scrub_rows(&self, _on_progress: &dyn Fn()) -> Result<bool, Error> {
        Ok(true)
    }

    /// Like `scrub_rows`, but the writing thread only copies the rows. The returned check rewrites nothing.
    ///
    /// # Errors
    /// `Full`; I/O errors.
    #[doc(hidden)]
    fn copy_rows(&self, _on_progress: &dyn Fn()) -> Result<RowCheck, Error> {
        Ok(Box::new(|| Ok(true)))
    }

    /// Lets the writing thread learn of damage that only a reader has met, if that damage lasts.
    ///
    /// # Errors
    /// `Damaged`.
    fn check_reads(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Evicts a part of the cached data that no read used since the previous sweep. `true` means that more is left,
    /// so the next call should come soon. `false` ends the sweep, and the next call begins a new one.
    fn evict_unread(&self) -> bool {
        false
    }

    /// Frees a little of the disk space that `retain` has left for later. Returns `false` if there was none. For the
    /// writing thread.
    fn free_deferred_space(&self) -> bool {
        false
    }

    /// The same for a caller that handles errors, and that verifies the values after a start itself.
    #[doc(hidden)]
    fn clean(&self) -> Result<bool, Error> {
        Ok(self.free_deferred_space())
    }

    /// Tells the store that its values before `next` were read since the start. `None` stands for all values.
    #[doc(hidden)]
    fn note_verified(&self, _next: Option<FullRevision>) {}

    fn sizes(&self) -> Sizes;

    /// Checks that `bytes` more fit on the disk, not counting the reserve for requests that free space. `write` can
    /// still use that reserve for a while.
    ///
    /// # Errors
    /// `Full` without this space; I/O errors.
    fn check_space(&self, bytes: u64) -> Result<(), Error>;

    /// The disk is nearly full. Callers should accept no more than the store can write soon.
    fn is_nearly_full(&self) -> bool {
        false
    }

    /// Makes a staged store the one that a start opens, and removes the files of the old store. Has no effect on the
    /// active store.
    fn activate(&self) -> Result<(), Error>;

    /// Removes the files of a staged store that is not needed. Files that cannot be removed now are removed with the
    /// next staged store, or at the next start.
    fn discard(&self);

    /// Runs one slice of a defragmentation, of about `bytes`. Returns `true` while more work is left. Reads and
    /// writes continue between slices.
    fn defragment(&self, bytes: u64) -> Result<bool, Error>;
}

/// Visits about `PART_BYTES` of the changes in `range`. Returns where the next call continues, or `None` at the end.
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

/// The key of a change in etcd's storage form.
pub(crate) const CHANGE_KEY_BYTES: u64 = 17;

/// The share of a change in `Sizes::in_use`.
fn change_size(change: &StoredChange) -> u64 {
    CHANGE_KEY_BYTES + change.pair.len() as u64
}

/// The share of a table row in `Sizes::in_use`.
fn row_size(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

/// Adds a directory to the place of damage, because decoders know only the row.
fn locate_damage<T>(directory: &Path, decoded: Result<T, Error>) -> Result<T, Error> {
    decoded.map_err(|error| match error {
        Error::Damaged { place, detail } => {
            Error::Damaged { place: format!("{}, {place}", directory.display()), detail }
        }
        other => other,
    })
}
