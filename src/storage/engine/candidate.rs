//! A candidate is the copy of the live database that a start opens. It lies beside the original, under a later number.
//! If the start is accepted, `CURRENT` names the candidate, as after a defragmentation. Otherwise it is removed.
//!
//! A candidate has the empty file `MARK` until just before `CURRENT` names it, so the next start can remove one that a
//! kill has left. Other databases stay until a start is accepted, because `CURRENT` itself may be an outdated copy.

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

/// The extension keeps this file out of further copies.
const CANDIDATE_MARKER: &str = "candidate.generating";
/// The space that a candidate leaves free, for the recovery of sled and a segment of the log.
const SPARE_BYTES: u64 = 32 << 20;

/// Dropping it removes the files, unless it was made live.
pub(super) struct Candidate {
    directory: PathBuf,
    pub number: u64,
}

impl Candidate {
    /// Copies the database `live`, and opens the copy. Its rows are not verified yet.
    ///
    /// # Errors
    /// `Full` if there is no room for it. `Damaged` and I/O errors.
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

/// Reports damage of a candidate as damage of its original. The candidate is gone when the operator reads the message.
pub(super) fn attribute_to_original(original: &Path, error: Error) -> Error {
    match error {
        Error::Damaged { detail, .. } => Error::Damaged { place: original.display().to_string(), detail },
        other => other,
    }
}

/// Creates the folder and its mark, with the flags of `Database::create_unsynced`. Returns the empty large file.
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
