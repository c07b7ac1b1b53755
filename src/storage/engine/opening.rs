//! Opens the live database. sled takes a damaged record or a failed read for the end of its file, and erases the rest.
//! So a server lets it recover a `candidate`, which replaces the original before the first write.
//!
//! A full disk has no room for a candidate, but only writes can free space. The server then verifies a `scratch` copy,
//! and sled recovers the original before the first write.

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

/// The copy that is open instead of the live database.
pub(super) enum StartupCopy {
    Candidate(Candidate),
    Scratch,
}

impl Engine {
    /// Opens the live database of a directory in its place. A missing one is created.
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

    /// Like `open`, but existing files stay as they are until `leave_copy`. Without a place for a copy, it is `open`.
    /// A start reads most rows anyway, so their verification may be left to its first `scan`.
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

    /// After a failed read, a candidate has older rows, or lacks some. The start usually notices that by their sum, or by
    /// a block file that is too short. But earlier releases kept no sum, or freed blocks by holes, which leave a file's
    /// length as it is. For their stores, a second recovery must give the same rows.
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

    /// Verifies the rows of a candidate, and visits those with `prefix` on the way. Returns `false`, and visits nothing,
    /// if they are verified already.
    pub(super) fn verify_candidate(&self, prefix: &[u8], visit: &mut VisitRow<'_>) -> Result<bool, Error> {
        let Some(original) = self.unverified.lock().clone() else { return Ok(false) };
        let mut visited = Ok(());
        let visit_wanted = |key: &[u8], value: &[u8]| {
            if visited.is_ok() && key.starts_with(prefix) {
                visited = visit(key, value);
            }
        };
        // Wrong rows may also make `visit` fail, so their error comes first. sled may write a page when it reads it.
        let checksum = self
            .live
            .load_full()
            .write(&original, |db| Ok(RowChecksum::verified(db, &original, visit_wanted)))
            .map_err(|error| attribute_to_original(&original, error))??;
        self.writing.lock().checksum = checksum;
        *self.unverified.lock() = None;
        visited.map(|()| true)
    }

    /// Makes the open database the live one, if it is a copy. Must succeed before the first write.
    ///
    /// # Errors
    /// `Full`: readers keep the copy, and the call can be repeated. `Damaged` and I/O errors.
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

    /// `place` is the database that `CURRENT` names.
    fn into_live(self, original: &Path) -> Result<Self, Error> {
        self.mark_live();
        if self.get(AppliedRow::KEY).map_err(|error| attribute_to_original(original, error))?.is_none() {
            let detail = "the row of the applied entry is missing".to_owned();
            return Err(Error::Damaged { place: original.display().to_string(), detail });
        }
        Ok(self)
    }

    fn reserve_space(&self) {
        if let Err(error) = self.check_space(0) {
            tracing::warn!(%error, "not enough disk space for the store to grow");
        }
    }
}

/// Whether a file in this folder may have a hole. The system counts the end of a file as one, unless the file is empty.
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
    // If `CURRENT` is outdated, another database is the only one.
    check_present(&path)?;
    // Unfinished databases are removed first, because the live one may need their disk space.
    remove_obsolete(directory, number)?;
    let (database, checksum) =
        with_ballast(&Ballast::new(directory), BallastShare::Opening, || open_existing(&path, cache_bytes))?;
    Ok((LiveDatabase::new(database, number), checksum))
}

/// Creates the first database of a directory. `CURRENT` names it only when it is complete. If a named database is
/// missing, it was therefore removed.
fn create(directory: &Path) -> Result<(LiveDatabase, RowChecksum), Error> {
    const FIRST: u64 = 1;
    reject_foreign_files(directory)?;
    let created = create_database(directory, FIRST)?;
    make_durable(&database_path(directory, FIRST))?;
    write_manifest(directory, FIRST)?;
    Ok(created)
}
