//! Manages the *candidate*: the copy of the live database that startup opens, so that a rejected startup modifies
//! nothing. It is stored next to the original, with a higher number. If the startup checks pass, `CURRENT` is switched
//! to the candidate, as after a defragmentation. Otherwise the candidate is removed.
//!
//! A candidate contains the empty file `CANDIDATE_MARKER` until just before `CURRENT` points to it, so the next startup
//! can remove a candidate left by a killed process. Unmarked databases stay until a startup passes its checks, because
//! `CURRENT` itself may be an outdated copy.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::super::device::{ReadFrom, SourceFile};
use super::super::disk::{fsync_dir, io_error, make_directory, private_file};
use super::super::salvage::list_names;
use super::super::{Error, btrfs};
use super::database::{Database, disable_sync_writes, enable_sync_writes, make_durable};
use super::disk_space::check_available;
use super::manifest::{database_path, number_of, write_manifest};
use super::resident;
use super::scratch::{copy_main_file, copy_small_files};

/// The empty file that identifies a database as a candidate: a copy that startup has opened but not yet made live. The
/// file's extension excludes it from further copies.
const CANDIDATE_MARKER: &str = "candidate.generating";
/// Disk space that must remain free after startup has copied the database, for sled's recovery and one WAL segment.
const SPARE_BYTES: u64 = 32 << 20;

/// The copy of the live database that startup opens. Dropping it removes its files, unless it was made live.
pub(super) struct Candidate {
    directory: PathBuf,
    pub number: u64,
}

impl Candidate {
    /// Copies the database numbered `live`, and opens the copy. Its rows are not verified yet.
    ///
    /// # Errors
    /// `Full` if there is not enough space for the copy. `Damaged` and I/O errors.
    pub fn open(directory: &Path, live: u64, cache_bytes: u64) -> Result<(Self, Database), Error> {
        let others = list_names(directory).into_iter().filter_map(|name| number_of(name.as_ref()));
        others
            .filter(|other| *other != live)
            .for_each(|other| remove_if_marked(&database_path(directory, other)));
        let original = database_path(directory, live);
        let source = SourceFile::open(&original.join("db"), ReadFrom::Cache)?;
        check_available(directory, source.length()? + SPARE_BYTES)?;
        let mut number = live + 1;
        while database_path(directory, number).exists() {
            number += 1;
        }
        let (candidate, path) =
            (Self { directory: directory.to_owned(), number }, database_path(directory, number));
        let file = create_files(&path).map_err(|source| io_error(&path, source))?;
        copy_main_file(&source, (&file, &path), &|| ())?;
        copy_small_files(&original, &path, ReadFrom::Cache)?;
        make_durable(&path)?;
        let opened = resident::open(cache_bytes, |bytes| Database::open_engine(&path, None, bytes))
            .map_err(|error| attribute_to_original(&original, error))?;
        Ok((candidate, opened))
    }

    /// Makes this copy the live database: removes the file that marks it as a candidate, and points `CURRENT` to it.
    ///
    /// # Errors
    /// See `write_manifest`.
    pub fn make_live(&self) -> Result<(), Error> {
        let path = database_path(&self.directory, self.number);
        let unmarked = match fs::remove_file(path.join(CANDIDATE_MARKER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => fsync_dir(&path),
        };
        unmarked.map_err(|source| io_error(&path, source))?;
        write_manifest(&self.directory, self.number)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        remove_if_marked(&database_path(&self.directory, self.number));
    }
}

/// Rewrites a `Damaged` error about a candidate (the copy opened at startup) to refer to `original`. The candidate no
/// longer exists when the operator reads the message.
pub(super) fn attribute_to_original(original: &Path, error: Error) -> Error {
    match error {
        Error::Damaged { detail, .. } => Error::Damaged { location: original.display().to_string(), detail },
        other => other,
    }
}

/// Creates the directory for startup's copy of the database, and the file that marks it as a candidate, with the same
/// file attributes as `Database::create_unsynced`. Returns sled's empty main file, `db`.
fn create_files(path: &Path) -> io::Result<fs::File> {
    make_directory(path)?;
    private_file().open(path.join(CANDIDATE_MARKER))?;
    enable_sync_writes(path);
    btrfs::disable_copy_on_write(path);
    private_file().open(path.join("db")).inspect(|_| disable_sync_writes(&path.join("db")))
}

fn remove_if_marked(path: &Path) {
    if path.join(CANDIDATE_MARKER).exists()
        && let Err(error) = fs::remove_dir_all(path)
    {
        tracing::warn!(%error, path = %path.display(), "a copy of the database remains until a start succeeds");
    }
}
