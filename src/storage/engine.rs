//! The database of rows, based on sled. Rows are written in batches. This module owns the live or staged database, its
//! defragmentation, its recovery after a failed write, and disk space. If sled panics on damaged files, the caller gets
//! an error. It knows no contents but the applied entry and the sum of the rows. Only this module uses sled.

mod applied;
mod batch;
mod candidate;
mod database;
mod defragmentation;
mod disk_space;
mod manifest;
mod opening;
mod panics;
mod resident;
mod retired;
mod row_checksum;
pub(super) mod salvage;
mod scratch;
mod scrub;
mod staging;
#[cfg(test)]
pub(super) mod tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use sled::IVec;

use super::disk::io_error;
use super::row_batch::RowBatch;
use super::{Error, VisitRow, locate_damage};
pub use applied::AppliedRow;
use database::{Database, LiveDatabase, SEGMENT_BYTES, make_durable, open_existing, sled_error};
use defragmentation::Defragmentation;
pub use disk_space::BallastShare;
use disk_space::{Ballast, OPENING_BYTES, with_ballast};
use manifest::{CURRENT, database_path, read_manifest, remove_obsolete};
use opening::StartupCopy;
pub use panics::are_caught_here as panics_are_caught_here;
use retired::RetiredDatabase;
use row_checksum::RowChecksum;

/// Bytes of rows in a typical store batch. The rest goes to block files.
const BATCH_ROW_BYTES: u64 = 256 << 10;

/// A live or staged database, and the means to replace it.
pub(super) struct Engine {
    directory: PathBuf,
    /// The size of sled's cache if the rows do not fit into memory; see `resident`.
    cache_bytes: u64,
    live: ArcSwap<LiveDatabase>,
    writing: Mutex<WriterState>,
    /// The original of the open candidate, until its rows are verified. The lock is never contended.
    unverified: Mutex<Option<PathBuf>>,
    ballast: Ballast,
    /// Whether the database is staged. The ballast is only for the live one.
    is_staged: AtomicBool,
    /// Offset up to which disk space is allocated for the live database's file; 0 if unknown.
    allocated: AtomicU64,
    /// The most bytes by which the file has outgrown its allocated space.
    pub(super) excess_bytes: AtomicU64,
}

/// The writer's state. It is locked for a batch, a flush, or a slice of a defragmentation.
#[derive(Default)]
struct WriterState {
    defragmentation: Option<Defragmentation>,
    /// The database that a finished copy has replaced.
    retired: Option<RetiredDatabase>,
    /// A batch was written since the last flush.
    is_unflushed: bool,
    checksum: RowChecksum,
    startup_copy: Option<StartupCopy>,
    /// The number of the database whose sum this process has made binding.
    enforced_for: Option<u64>,
}

impl Engine {
    /// An engine for a staged database. It becomes the live one with `mark_live`.
    fn from_parts(directory: &Path, live: LiveDatabase, checksum: RowChecksum, cache_bytes: u64) -> Self {
        Self {
            directory: directory.to_owned(),
            cache_bytes,
            live: ArcSwap::from_pointee(live),
            writing: Mutex::new(WriterState { checksum, ..WriterState::default() }),
            unverified: Mutex::new(None),
            ballast: Ballast::new(directory),
            is_staged: AtomicBool::new(true),
            allocated: AtomicU64::new(0),
            excess_bytes: AtomicU64::new(0),
        }
    }

    /// Whether this database is staged, so that nothing relies on it yet.
    pub fn is_staged(&self) -> bool {
        self.is_staged.load(Ordering::Acquire)
    }

    /// The directory for files to which the rows refer. Copies of this database share it. When a received snapshot
    /// replaces them, this directory is removed, too.
    pub fn files_directory(&self) -> PathBuf {
        manifest::block_files_path(&self.directory, staging::generation(self.live.load().number))
    }

    /// The row of the applied entry. Only a staged database can lack it.
    ///
    /// # Errors
    /// `Damaged` and I/O errors.
    pub fn applied(&self) -> Result<Option<AppliedRow>, Error> {
        let row = self.get(AppliedRow::KEY)?;
        row.map(|row| locate_damage(&self.directory, AppliedRow::decode(&row))).transpose()
    }

    /// Runs `attempt`, which needs disk space outside the database's own file. While the disk is full, some ballast is
    /// released and `attempt` runs again.
    ///
    /// # Errors
    /// `Full` if the ballast does not suffice, and other errors of `attempt`.
    pub fn with_ballast<T>(
        &self,
        share: BallastShare,
        mut attempt: impl FnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.is_staged() { attempt() } else { with_ballast(&self.ballast, share, attempt) }
    }

    /// Marks this database as the live one, which may use the ballast.
    fn mark_live(&self) {
        self.is_staged.store(false, Ordering::Release);
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.get_wanted(key, |_| true)
    }

    /// After a failed write, only a row that satisfies `is_wanted` is trusted. Any other row may exist in memory alone,
    /// so the call waits until the database is reopened.
    pub fn get_wanted(&self, key: &[u8], is_wanted: impl Fn(&[u8]) -> bool) -> Result<Option<Bytes>, Error> {
        let is_found = |found: &Option<IVec>| found.as_deref().is_some_and(&is_wanted);
        let row = self.live.load().read(&self.directory, is_found, |db| db.get(key))?;
        Ok(row.map(|row| Bytes::copy_from_slice(&row)))
    }

    /// Visits the rows whose key begins with `prefix`, in order.
    pub fn scan(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<(), Error> {
        if self.verify_candidate(prefix, visit)? {
            return Ok(());
        }
        let live = self.live.load_full();
        live.read_without_retry(&self.directory, |db| {
            for row in db.scan_prefix(prefix) {
                let (key, value) = row.map_err(|error| sled_error(&self.directory, error))?;
                visit(&key, &value)?;
            }
            Ok(())
        })
    }

    /// Writes a batch. In a live database, the previous batch is flushed first, because sled then reuses the space of
    /// replaced rows. Without the flush, a power cut could lose both the old and the new rows.
    /// `before_change` runs just before readers can see a difference. The old rows were read from the disk by then.
    ///
    /// # Errors
    /// `Full`: if `has_failed` is true afterwards, the batch may or may not have been written. I/O errors.
    pub fn apply(
        &self,
        rows: &RowBatch,
        share: BallastShare,
        before_change: impl FnOnce(),
    ) -> Result<(), Error> {
        let mut writing = self.writing.lock();
        assert!(writing.startup_copy.is_none(), "a write to a copy would be lost");
        let live = self.live.load_full();
        if writing.is_unflushed && !self.is_staged() {
            self.flush_live(&live)?;
            writing.is_unflushed = false;
        }
        self.allocate_with_ballast(
            live.number,
            disk_space::max_growth(rows.put_bytes, rows.removed_bytes),
            share,
        )?;
        writing.is_unflushed = true;
        let checksum = live.write(&self.directory, |db| writing.checksum.after_batch(db, rows))?;
        let all_rows = batch::build(rows, checksum, |_| true);
        before_change();
        match live.write(&self.directory, |db| db.apply_batch(all_rows)) {
            // After a failed write, sled writes nothing more. A staged database is discarded after any error.
            Err(cause) if !live.has_failed() && !self.is_staged() => {
                batch::complete(&live, &self.directory, rows, checksum, &cause)?;
            }
            written => written?,
        }
        writing.checksum = checksum;
        if let Some(defragmentation) = &writing.defragmentation {
            // A defragmentation copies the rows in key order. It would miss changes of those that it has passed.
            let copied = batch::build(rows, writing.checksum, |key| key < defragmentation.next.as_slice());
            if let Err(error) = defragmentation.db.write(|db| db.apply_batch(copied)) {
                tracing::warn!(%error, "cannot write to the defragmentation copy; restarting defragmentation");
                writing.defragmentation = None;
            }
        }
        Ok(())
    }

    pub fn flush(&self) -> Result<(), Error> {
        let mut writing = self.writing.lock();
        let live = self.live.load_full();
        self.flush_live(&live)?;
        if self.is_staged() {
            make_durable(&database_path(&self.directory, live.number))?;
        }
        writing.is_unflushed = false;
        self.enforce_checksum(&mut writing);
        Ok(())
    }

    /// Makes the sum binding, if the database has the right one. All batches must be durable.
    fn enforce_checksum(&self, writing: &mut WriterState) {
        let number = self.live.load().number;
        if writing.enforced_for != Some(number)
            && matches!(self.get(row_checksum::KEY), Ok(Some(stored)) if stored == writing.checksum.encode())
            && row_checksum::create_marker(&database_path(&self.directory, number))
        {
            writing.enforced_for = Some(number);
        }
    }

    /// Whether a write has failed. Nothing can be written then before `reopen_if_failed`.
    pub fn has_failed(&self) -> bool {
        self.live.load().has_failed()
    }

    /// Reopens the database if a write has failed on a full disk, and returns the result of `on_open`. Returns `None`
    /// if no write has failed. `on_open` runs when the database is open, but not yet visible to readers. Of the last
    /// unflushed batch, the database then has everything or nothing.
    ///
    /// # Errors
    /// `Full`: nothing can be written until there is disk space. I/O errors.
    pub fn reopen_if_failed<T>(&self, on_open: impl Fn() -> T) -> Result<Option<T>, Error> {
        let mut writing = self.writing.lock();
        let live = self.live.load_full();
        if !live.has_failed() {
            return Ok(None);
        }
        writing.defragmentation = None;
        self.remove_copies(live.number)?;
        let path = database_path(&self.directory, live.number);
        // The failed database stays open until there is space, because readers can still use much of it.
        with_ballast(&self.ballast, BallastShare::Opening, || {
            disk_space::probe(&self.directory, OPENING_BYTES)
        })?;
        let outcome = with_ballast(&self.ballast, BallastShare::Opening, || {
            let open = || {
                let (database, checksum) = open_existing(&path, self.cache_bytes)?;
                writing.checksum = checksum;
                Ok(database)
            };
            live.reopen(open, &on_open)
        })?;
        writing.is_unflushed = false;
        self.allocated.store(0, Ordering::Relaxed);
        tracing::info!("the store was reopened after a write failed on a full disk");
        Ok(Some(outcome))
    }

    /// Flushes the database and syncs its file, because sled syncs neither the device's cache nor the file's length. A
    /// staged database is not synced here: nothing relies on it before `make_durable`.
    fn flush_live(&self, live: &LiveDatabase) -> Result<(), Error> {
        live.write(&self.directory, |db| db.flush())?;
        if self.is_staged() {
            return Ok(());
        }
        let path = database_path(&self.directory, live.number).join("db");
        let synced = fs::File::open(&path).and_then(|file| file.sync_data());
        synced.map_err(|source| io_error(&path, source))
    }

    /// Bytes of the database's files. Unreadable files count as 0.
    pub fn size_on_disk(&self) -> u64 {
        fn size(path: &Path) -> u64 {
            let Ok(entries) = fs::read_dir(path) else {
                return 0;
            };
            let sizes = entries.flatten().map(|entry| match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => size(&entry.path()),
                Ok(metadata) => metadata.len(),
                Err(_) => 0,
            });
            sizes.sum()
        }
        size(&database_path(&self.directory, self.live.load().number))
    }

    /// Checks that `bytes` more fit on the disk, not counting the ballast. For the live database, this also refills the
    /// ballast and allocates space for the next store batch.
    ///
    /// # Errors
    /// `Full` if they do not fit. I/O errors.
    pub fn check_space(&self, bytes: u64) -> Result<(), Error> {
        if self.is_staged() {
            return disk_space::check_available(&self.directory, bytes.saturating_add(SEGMENT_BYTES));
        }
        self.ballast.refill()?;
        self.preallocate(self.live.load().number, disk_space::max_growth(bytes.min(BATCH_ROW_BYTES), 0))?;
        disk_space::check_available(&self.directory, bytes)
    }

    pub fn is_nearly_full(&self) -> bool {
        disk_space::is_nearly_full(&self.directory)
    }

    /// Allocates space for the file of a database to grow by `needed` bytes.
    fn preallocate(&self, number: u64, needed: u64) -> Result<(), Error> {
        let length = disk_space::preallocate(&database_path(&self.directory, number).join("db"), needed)?;
        if number == self.live.load().number {
            let before =
                self.allocated.fetch_max(disk_space::allocated_end(length, needed), Ordering::Relaxed);
            if before > 0 && length > before {
                let bytes = length - before;
                tracing::warn!(bytes, "the store's file has outgrown its allocated space");
                self.excess_bytes.fetch_max(bytes, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Allocates space for an accepted write, if necessary from the ballast. Fails if too little ballast would be left
    /// to reopen the database after a failed write.
    fn allocate_with_ballast(&self, number: u64, needed: u64, share: BallastShare) -> Result<(), Error> {
        let allocated = self.preallocate(number, needed);
        if self.is_staged() {
            return allocated;
        }
        let allocated = match allocated {
            Err(Error::Full { .. }) => {
                self.ballast.release(needed + SEGMENT_BYTES, share)?;
                self.preallocate(number, needed)
            }
            allocated => allocated,
        };
        allocated.and_then(|()| self.ballast.check(share))
    }

    fn damaged(&self, detail: &str) -> Error {
        let place = database_path(&self.directory, self.live.load().number).display().to_string();
        Error::Damaged { place, detail: detail.to_owned() }
    }

    /// Removes unfinished copies and replaced databases.
    ///
    /// # Errors
    /// `Damaged` if `CURRENT` names another database, because an earlier replacement failed halfway. I/O errors.
    fn remove_copies(&self, live: u64) -> Result<(), Error> {
        if read_manifest(&self.directory)? != Some(live) {
            let place = self.directory.join(CURRENT).display().to_string();
            return Err(Error::Damaged { place, detail: "it does not name the open database".to_owned() });
        }
        remove_obsolete(&self.directory, live)
    }
}

/// Creates an empty database. It is not durable yet, and `CURRENT` does not name it.
fn create_database(directory: &Path, number: u64) -> Result<(LiveDatabase, RowChecksum), Error> {
    let path = database_path(directory, number);
    if path.exists() {
        fs::remove_dir_all(&path).map_err(|source| io_error(&path, source))?;
    }
    let db = Database::create_unsynced(&path, resident::UNLIMITED)?;
    db.write(|db| {
        db.insert(AppliedRow::KEY, AppliedRow::default().encode())?;
        db.flush()
    })?;
    let checksum = db.verified_checksum()?;
    Ok((LiveDatabase::new(db, number), checksum))
}
