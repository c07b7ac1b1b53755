//! Reads and writes the manifest file `CURRENT`, which holds the number of the store's live database. Also defines the
//! names of the store's subdirectories.

use std::fs;
use std::io::ErrorKind::{DirectoryNotEmpty, ResourceBusy};
use std::path::{Path, PathBuf};

use super::super::Error;
use super::super::access::{LOST_AND_FOUND, LOST_STORE_PREFIX};
use super::super::checksum;
use super::super::device::read_with_retries;
use super::super::disk::{fsync_dir, io_error};
use super::staging::generation;
use crate::base::whole_file;

/// Name of the manifest file, which identifies the live database. It is only ever replaced atomically.
pub(super) const CURRENT: &str = "CURRENT";
const MAGIC: &str = "decklog store 2 ";

/// Returns the directory of database `number`. It is never renamed, because sled uses the path as long as the database
/// is open.
pub(super) fn database_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("db-{number}"))
}

/// Returns the directory of the block files. All databases of one generation (a database and its copies) share it.
pub(super) fn block_files_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("blocks-{generation}"))
}

/// Parses the generation from the name of a block file directory, `blocks-G`.
pub(super) fn generation_of_files(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("blocks-")?.parse().ok()
}

/// Parses the database number from the name of its directory, `db-N`.
pub(super) fn number_of(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("db-")?.parse().ok()
}

/// Reads the number of the live database from `CURRENT`. Returns `None` if that file does not exist yet.
pub(super) fn read_manifest(directory: &Path) -> Result<Option<u64>, Error> {
    let path = directory.join(CURRENT);
    let text = match read_with_retries(&path, || fs::read(&path)) {
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    match parse_manifest(&text) {
        Some(number) => Ok(Some(number)),
        None => {
            let location = path.display().to_string();
            Err(Error::Damaged { location, detail: "it does not name a database of this version".to_owned() })
        }
    }
}

/// Returns the contents of `CURRENT` for database `number`. They include a checksum, because a corrupt number could
/// point to another existing database.
pub(super) fn format_manifest(number: u64) -> String {
    format!("{MAGIC}{:08x} {number}\n", checksum::of(&[&number.to_be_bytes()]))
}

/// Parses the database number from the contents of `CURRENT`. Returns `None` unless they are exactly what
/// `format_manifest` produces.
pub(super) fn parse_manifest(text: &[u8]) -> Option<u64> {
    let numbers = str::from_utf8(text).ok()?.strip_prefix(MAGIC)?;
    let number = numbers.trim_end().split(' ').next_back()?.parse().ok()?;
    (format_manifest(number).as_bytes() == text && number < u64::MAX).then_some(number)
}

/// Checks that a directory without `CURRENT` is really a new store. Fails if it holds anything but an unfinished first
/// database, `lost+found`, or corrupt stores that were moved aside.
pub(super) fn reject_foreign_files(directory: &Path) -> Result<(), Error> {
    let mut entries = fs::read_dir(directory).map_err(|source| io_error(directory, source))?;
    let unfinished = ["db-1", "CURRENT.new", LOST_AND_FOUND];
    let is_known = |name: &str| unfinished.contains(&name) || name.starts_with(LOST_STORE_PREFIX);
    if entries.all(|entry| entry.is_ok_and(|entry| is_known(&entry.file_name().to_string_lossy()))) {
        return Ok(());
    }
    let location = directory.display().to_string();
    Err(Error::Damaged { location, detail: format!("it holds files, but no {CURRENT}") })
}

/// Makes database `number` the live one, by atomically replacing `CURRENT`.
///
/// # Errors
/// After `Io`, the change may have happened without being durable, so no database may be written. After `Full`, nothing
/// has changed.
pub(super) fn write_manifest(directory: &Path, number: u64) -> Result<(), Error> {
    let path = directory.join(CURRENT);
    let written =
        whole_file::replace(&path, &directory.join("CURRENT.new"), format_manifest(number).as_bytes());
    written.map_err(|source| io_error(&path, source))
}

/// Removes everything that the live database `number` makes obsolete: unfinished copies, replaced databases, and the
/// block files of stores that a snapshot has replaced. A staged database, which holds a newer snapshot, is kept.
pub(super) fn remove_obsolete(directory: &Path, number: u64) -> Result<(), Error> {
    // The process that replaced `CURRENT` may have been killed before the change was durable. Without this fsync, a
    // power failure could bring back a `CURRENT` that points to a removed database.
    fsync_dir(directory).map_err(|source| io_error(directory, source))?;
    for entry in fs::read_dir(directory).map_err(|source| io_error(directory, source))? {
        let path = entry.map_err(|source| io_error(directory, source))?.path();
        let is_database = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("db-"));
        let is_later = number_of(&path).is_some_and(|other| generation(other) > generation(number));
        let has_old_files =
            generation_of_files(&path).is_some_and(|block_generation| block_generation < generation(number));
        if has_old_files || (is_database && !is_later && path != database_path(directory, number)) {
            let is_replaced = has_old_files || number_of(&path).is_some_and(|other| other < number);
            match fs::remove_dir_all(&path) {
                // FUSE and NFS keep a removed file under a hidden name while it is open.
                Err(error)
                    if error.kind() == DirectoryNotEmpty || is_replaced && error.kind() == ResourceBusy =>
                {
                    tracing::debug!(%error, path = %path.display(), "a directory with open files is removed later");
                }
                removed => removed.map_err(|source| io_error(&path, source))?,
            }
        }
    }
    Ok(())
}
