//! The file `CURRENT`, which names the live database of a store. Also owns the names of the directories in a store.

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

/// Name of the file. It is only replaced as a whole.
pub(super) const CURRENT: &str = "CURRENT";
const MAGIC: &str = "decklog store 2 ";

/// The directory of a database. It is never renamed, because sled uses its path as long as the database is open.
pub(super) fn database_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("db-{number}"))
}

/// The directory for files to which rows refer. All databases of a generation share it.
pub(super) fn block_files_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("blocks-{generation}"))
}

/// The generation to which such a directory belongs.
pub(super) fn generation_of_files(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("blocks-")?.parse().ok()
}

/// The number of a database, from its directory.
pub(super) fn number_of(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("db-")?.parse().ok()
}

/// The number of the live database. Returns `None` if the directory has no database yet.
pub(super) fn read_manifest(directory: &Path) -> Result<Option<u64>, Error> {
    let path = directory.join(CURRENT);
    let text = match read_with_retries(&path, || fs::read(&path)) {
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    match parse_manifest(&text) {
        Some(number) => Ok(Some(number)),
        None => {
            let place = path.display().to_string();
            Err(Error::Damaged { place, detail: "it does not name a database of this version".to_owned() })
        }
    }
}

/// The text of `CURRENT` for a database. Its checksum protects the number: a damaged one could name
/// another existing database.
pub(super) fn format_manifest(number: u64) -> String {
    format!("{MAGIC}{:08x} {number}\n", checksum::of(&[&number.to_be_bytes()]))
}

/// The number in a text that `manifest` made. Any other text gives `None`.
pub(super) fn parse_manifest(text: &[u8]) -> Option<u64> {
    let numbers = str::from_utf8(text).ok()?.strip_prefix(MAGIC)?;
    let number = numbers.trim_end().split(' ').next_back()?.parse().ok()?;
    (format_manifest(number).as_bytes() == text && number < u64::MAX).then_some(number)
}

/// Refuses a directory without `CURRENT` that holds other files than an unfinished first database. It is
/// not a new store.
pub(super) fn reject_foreign_files(directory: &Path) -> Result<(), Error> {
    let mut entries = fs::read_dir(directory).map_err(|source| io_error(directory, source))?;
    let unfinished = ["db-1", "CURRENT.new", LOST_AND_FOUND];
    let is_known = |name: &str| unfinished.contains(&name) || name.starts_with(LOST_STORE_PREFIX);
    if entries.all(|entry| entry.is_ok_and(|entry| is_known(&entry.file_name().to_string_lossy()))) {
        return Ok(());
    }
    let place = directory.display().to_string();
    Err(Error::Damaged { place, detail: format!("it holds files, but no {CURRENT}") })
}

/// Makes a database the live one.
///
/// # Errors
/// `Io`: the change may have happened, but may not be durable. No database may then be written. `Full`:
/// nothing has changed.
pub(super) fn write_manifest(directory: &Path, number: u64) -> Result<(), Error> {
    let path = directory.join(CURRENT);
    let written =
        whole_file::replace(&path, &directory.join("CURRENT.new"), format_manifest(number).as_bytes());
    written.map_err(|source| io_error(&path, source))
}

/// Removes unfinished copies and replaced databases, and files of earlier generations. A staged database has a
/// later generation and is kept.
pub(super) fn remove_obsolete(directory: &Path, number: u64) -> Result<(), Error> {
    // The process that replaced `CURRENT` may have been killed before that was durable. Without this sync, a power cut
    // could bring back the name of a removed database.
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
