//! Opens the live database. sled treats a corrupt record or a failed read as the end of its file, and erases the rest.
//! A server therefore lets sled recover a copy (see `candidate`), which replaces the original before the first write.
//!
//! A full disk has no space for a candidate, but the store must still open, because only writes can free space. The
//! server then verifies a temporary copy (see `scratch`), and sled recovers the original before the first write.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{SeekFrom, seek};

use super::super::device::ReadFrom;
use super::super::disk::{io_error, make_directory};
use super::super::salvage::list_names;
use super::super::{Error, VisitRow};
use super::candidate::{Candidate, attribute_to_original};
use super::database::{
    LiveDatabase, check_present, ignore_unless_corrupt, make_durable, open_copy, open_existing,
    retry_while_locked,
};
use super::disk_space::{Ballast, BallastShare, with_ballast};
use super::manifest::{database_path, read_manifest, reject_foreign_files, remove_obsolete, write_manifest};
use super::row_checksum::{CHECKSUM_MARKER, RowChecksum};
use super::scratch::ScratchCopy;
use super::{AppliedRow, Engine, create_database};

/// The copy of the database that startup has opened instead of the original, until the first write.
pub(super) enum StartupCopy {
    Candidate(Candidate),
    Scratch,
}

impl Engine {
    /// Opens the live database in `directory` in place, or creates it if there is none.
    ///
    /// # Errors
    /// `Damaged`, `Locked`, `Full`, and I/O errors.
    pub fn open(directory: &Path, cache_bytes: u64) -> Result<Self, Error> {
        make_directory(directory).map_err(|source| io_error(directory, source))?;
        let (live, checksum) = match read_manifest(directory)? {
            Some(number) => open_in_place(directory, number, cache_bytes)?,
            None => create(directory)?,
        };
        let path = database_path(directory, live.number);
        let engine = Self::from_parts(directory, live, checksum, cache_bytes).into_live(&path)?;
        engine.reserve_space();
        Ok(engine)
    }

    /// Opens a copy of the live database, so that the existing files stay unchanged until `promote_copy`. Falls back to
    /// `open` if no copy can be made. Verification of the rows may be deferred to the first `scan`, because startup
    /// reads most rows anyway.
    pub fn open_unchanged(directory: &Path, cache_bytes: u64) -> Result<Self, Error> {
        let Some(number) = read_manifest(directory)? else { return Self::open(directory, cache_bytes) };
        let path = database_path(directory, number);
        check_closed(&path)?;
        let (copy, live, checksum) = match Candidate::open(directory, number, cache_bytes) {
            Ok((candidate, opened)) => {
                let live = LiveDatabase::new(opened, candidate.number);
                (StartupCopy::Candidate(candidate), live, None)
            }
            Err(Error::Full { .. }) => {
                tracing::warn!("not enough disk space to copy the store's database; opening it in place");
                let copy = ScratchCopy::create(&path, ReadFrom::Cache, &|| ());
                let Some((opened, checksum)) =
                    ignore_unless_corrupt(copy.and_then(|copy| open_copy(&path, copy)))?
                else {
                    return Self::open(directory, cache_bytes);
                };
                (StartupCopy::Scratch, LiveDatabase::new(opened, number), Some(checksum))
            }
            Err(fault) => return Err(fault),
        };
        let mut engine = Self::from_parts(directory, live, checksum.unwrap_or_default(), cache_bytes);
        *engine.unverified.get_mut() = checksum.is_none().then(|| path.clone());
        engine.writing.get_mut().startup_copy = Some(copy);
        if checksum.is_none()
            && (!path.join(CHECKSUM_MARKER).exists() || has_holes(&engine.files_directory()))
        {
            engine.confirm_candidate(&path)?;
        }
        engine.into_live(&path)
    }

    /// Recovers a second copy of the database, and checks that it has the same rows as the first copy (the candidate).
    /// After a failed read, a candidate may have stale or missing rows. Startup usually detects that through the row
    /// checksum, or a block file that is too short. But earlier releases kept no checksum, or freed blocks by punching
    /// holes, which leaves the file length unchanged. Their stores need this check.
    fn confirm_candidate(&self, original: &Path) -> Result<(), Error> {
        self.verify_candidate(&[], &mut |_, _| Ok(()))?;
        let copy = ScratchCopy::create(original, ReadFrom::Cache, &|| ());
        match ignore_unless_corrupt(copy.and_then(|copy| open_copy(original, copy)))? {
            Some((_, checksum)) if checksum != self.writing.lock().checksum => {
                let cause = "two reads of this database gave different rows";
                Err(io_error(original, std::io::Error::other(cause)))
            }
            _ => Ok(()),
        }
    }

    /// Verifies the rows of the copy that startup opened, and visits those that start with `prefix` in the same pass.
    /// Returns `false` without visiting anything if no verification is pending.
    pub(super) fn verify_candidate(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<bool, Error> {
        let Some(original) = self.unverified.lock().clone() else { return Ok(false) };
        let mut visited = Ok(());
        let visit_wanted = |key: &[u8], value: &[u8]| {
            if visited.is_ok() && key.starts_with(prefix) {
                visited = visit(key, value);
            }
        };
        // Corrupt rows may also make `visit` fail, so a verification error takes precedence. This runs as a write,
        // because sled may write a page when it reads it.
        let checksum = self
            .live
            .load_full()
            .write(&original, |db| Ok(RowChecksum::verified(db, &original, visit_wanted)))
            .map_err(|error| attribute_to_original(&original, error))??;
        self.writing.lock().checksum = checksum;
        *self.unverified.lock() = None;
        visited.map(|()| true)
    }

    /// Switches from the copy that startup opened to a writable live database. A copy next to the original (a
    /// candidate) becomes the live database; a temporary (scratch) copy is replaced by opening the original. Must
    /// succeed before the first write.
    ///
    /// # Errors
    /// `Full`, after which readers keep using the copy and the call can be retried. `Damaged` and I/O errors.
    pub fn promote_copy(&self) -> Result<(), Error> {
        self.verify_candidate(&[], &mut |_, _| Ok(()))?;
        let mut writing = self.writing.lock();
        let number = self.live.load().number;
        match &writing.startup_copy {
            None => return Ok(()),
            Some(StartupCopy::Candidate(candidate)) => {
                with_ballast(&self.ballast, BallastShare::Opening, || candidate.make_live())?;
                remove_obsolete(&self.directory, number)?;
            }
            Some(StartupCopy::Scratch) => {
                let (live, checksum) =
                    retry_while_locked(|| open_in_place(&self.directory, number, self.cache_bytes))?;
                if checksum != writing.checksum {
                    return Err(self.damaged("its rows changed during startup"));
                }
                self.live.store(Arc::new(live));
            }
        }
        writing.startup_copy = None;
        self.reserve_space();
        Ok(())
    }

    /// Marks the engine as live, and checks that the row with the last applied raft entry exists. `original` is the
    /// database that `CURRENT` points to, for error messages.
    fn into_live(self, original: &Path) -> Result<Self, Error> {
        self.mark_live();
        if self.get(AppliedRow::KEY).map_err(|error| attribute_to_original(original, error))?.is_none() {
            let detail = "the row of the applied entry is missing".to_owned();
            return Err(Error::Damaged { location: original.display().to_string(), detail });
        }
        Ok(self)
    }

    fn reserve_space(&self) {
        if let Err(error) = self.check_space(0) {
            tracing::warn!(%error, "not enough disk space for the store to grow");
        }
    }
}

/// Checks whether any file in `directory` may have a hole. `SEEK_HOLE` treats the end of a non-empty file as a hole, so
/// only an earlier offset counts.
fn has_holes(directory: &Path) -> bool {
    let has_hole = |name: &String| -> std::io::Result<bool> {
        let file = File::open(directory.join(name))?;
        let length = file.metadata()?.len();
        Ok(length > 0 && seek(&file, SeekFrom::Hole(0))? < length)
    };
    list_names(directory).iter().any(|name| has_hole(name).unwrap_or(true))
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

fn open_in_place(
    directory: &Path,
    number: u64,
    cache_bytes: u64,
) -> Result<(LiveDatabase, RowChecksum), Error> {
    let path = database_path(directory, number);
    // Check that the database named in `CURRENT` exists before removing any other: if `CURRENT` is outdated, another
    // database holds the only copy of the data.
    check_present(&path)?;
    // Unfinished databases are removed first, because the live one may need their disk space.
    remove_obsolete(directory, number)?;
    let (database, checksum) =
        with_ballast(&Ballast::new(directory), BallastShare::Opening, || open_existing(&path, cache_bytes))?;
    Ok((LiveDatabase::new(database, number), checksum))
}

/// Creates a store's first database. `CURRENT` is written only after the database is complete, so if `CURRENT` points
/// to a missing database, someone has removed it.
fn create(directory: &Path) -> Result<(LiveDatabase, RowChecksum), Error> {
    const FIRST: u64 = 1;
    reject_foreign_files(directory)?;
    let created = create_database(directory, FIRST)?;
    make_durable(&database_path(directory, FIRST))?;
    write_manifest(directory, FIRST)?;
    Ok(created)
}
