//! Opens the live database. A server first reads a scratch copy of it, because it may still refuse to start. The files
//! themselves are opened before the first write.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use super::super::Error;
use super::super::device::ReadFrom;
use super::super::disk::{io_error, make_directory};
use super::database::{LiveDatabase, check_present, make_durable, open_copy, open_existing, when_unlocked};
use super::disk_space::{Ballast, BallastShare, with_ballast};
use super::manifest::{database, read_manifest, refuse_foreign, remove_others, write_manifest};
use super::row_sum::RowSum;
use super::{AppliedRow, Engine, create_database};

impl Engine {
    /// Opens the live database of a directory. A missing one is created.
    ///
    /// # Errors
    /// `Damaged`, `Locked`, `Full`, and I/O errors.
    pub fn open(directory: &Path, cache_bytes: u64) -> Result<Self, Error> {
        make_directory(directory).map_err(|source| io_error(directory, source))?;
        let (live, sum) = match read_manifest(directory)? {
            Some(number) => open_in_place(directory, number, cache_bytes)?,
            None => create(directory, cache_bytes)?,
        };
        let engine = Self::of_live(directory, live, sum, cache_bytes)?;
        engine.reserve_space();
        Ok(engine)
    }

    /// Like `open`, but existing files stay as they are until `leave_copy`. Without a place for a copy, it is `open`.
    pub fn open_unchanged(directory: &Path, cache_bytes: u64) -> Result<Self, Error> {
        let Some(number) = read_manifest(directory)? else { return Self::open(directory, cache_bytes) };
        let path = database(directory, number);
        check_closed(&path)?;
        let Some((copy, sum)) = open_copy(&path, ReadFrom::Cache, &|| ())? else {
            return Self::open(directory, cache_bytes);
        };
        let mut engine = Self::of_live(directory, LiveDatabase::new(copy, number), sum, cache_bytes)?;
        engine.writing.get_mut().reads_copy = true;
        Ok(engine)
    }

    /// Replaces a scratch copy by the database itself. Must succeed before the first write.
    ///
    /// # Errors
    /// `Full`: readers keep the copy, and the call can be repeated. `Damaged` and I/O errors.
    pub fn leave_copy(&self) -> Result<(), Error> {
        let mut writing = self.writing.lock();
        if !writing.reads_copy {
            return Ok(());
        }
        let number = self.live.load().number;
        let (live, sum) = when_unlocked(|| open_in_place(&self.directory, number, self.cache_bytes))?;
        if sum != writing.sum {
            return Err(self.damaged("its rows have changed during the start"));
        }
        self.live.store(Arc::new(live));
        writing.reads_copy = false;
        self.reserve_space();
        Ok(())
    }

    fn of_live(directory: &Path, live: LiveDatabase, sum: RowSum, cache_bytes: u64) -> Result<Self, Error> {
        let engine = Self::from_parts(directory, live, sum, cache_bytes);
        engine.mark_live();
        match engine.get(AppliedRow::KEY)? {
            Some(_) => Ok(engine),
            None => Err(engine.damaged("the row of the applied entry is missing")),
        }
    }

    fn reserve_space(&self) {
        if let Err(error) = self.check_space(0) {
            tracing::warn!(%error, "too little disk space for the store to grow");
        }
    }
}

/// Checks that a database exists, and that sled does not have it open.
fn check_closed(path: &Path) -> Result<(), Error> {
    check_present(path)?;
    match File::open(path.join("db")).map_err(|source| io_error(path, source))?.try_lock_shared() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(Error::Locked { path: path.display().to_string() }),
        Err(TryLockError::Error(source)) => Err(io_error(path, source)),
    }
}

fn open_in_place(directory: &Path, number: u64, cache_bytes: u64) -> Result<(LiveDatabase, RowSum), Error> {
    let path = database(directory, number);
    // If `CURRENT` is outdated, another database is the only one.
    check_present(&path)?;
    // Unfinished databases are removed first, because the live one may need their disk space.
    remove_others(directory, number)?;
    let (database, sum) =
        with_ballast(&Ballast::of(directory), BallastShare::Opening, || open_existing(&path, cache_bytes))?;
    Ok((LiveDatabase::new(database, number), sum))
}

/// Creates the first database of a directory. `CURRENT` names it only when it is complete. If a named database is
/// missing, it was therefore removed.
fn create(directory: &Path, cache_bytes: u64) -> Result<(LiveDatabase, RowSum), Error> {
    const FIRST: u64 = 1;
    refuse_foreign(directory)?;
    let created = create_database(directory, FIRST, cache_bytes)?;
    make_durable(&database(directory, FIRST))?;
    write_manifest(directory, FIRST)?;
    Ok(created)
}
