//! Checks in advance that this process can write existing files. Without the check, a file owned by another user would
//! cause a failure later, under load.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

/// The directory that file systems create at a mount point.
pub const LOST_AND_FOUND: &str = "lost+found";
/// Name prefix of a directory that holds a corrupt store after it was moved aside. A number follows the prefix.
pub(crate) const LOST_STORE_PREFIX: &str = "store.lost-";

/// Checks write access to a file or directory. For a directory, it also recursively checks the entries whose names
/// `is_included` accepts. A missing path is not an error, because it can be created.
///
/// # Errors
/// The first path without write access, and the reason.
pub fn check_writable(path: &Path, is_included: &dyn Fn(&str) -> bool) -> Result<(), (PathBuf, io::Error)> {
    let to_error = |source: io::Error| match source.kind() {
        // The path does not exist, or another process has just removed it.
        io::ErrorKind::NotFound => Ok(()),
        _ => Err((path.to_owned(), source)),
    };
    let required = match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK,
        Ok(_) => Access::READ_OK | Access::WRITE_OK,
        Err(source) => return to_error(source),
    };
    if let Err(errno) = access(path, required) {
        return to_error(errno.into());
    }
    if !required.contains(Access::EXEC_OK) {
        return Ok(());
    }
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(source) => return to_error(source),
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        if name != LOST_AND_FOUND && is_included(&name.to_string_lossy()) {
            check_writable(&entry.path(), &|_| true)?;
        }
    }
    Ok(())
}
