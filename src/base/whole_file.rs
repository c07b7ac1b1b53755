//! Replaces a small file atomically. After a crash, the file has either its old or its new contents.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes `contents` to `temp_path`, and renames that file to `path`, which must be in the same directory. Only the
/// owner may read the file. It is durable when this function returns.
///
/// # Errors
/// I/O errors. If the error's kind reports a full disk, the file still has its old contents.
pub fn replace(path: &Path, temp_path: &Path, contents: &[u8]) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = File::open(dir.unwrap_or(Path::new(".")))?;
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(temp_path)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    // The file has already been replaced, so hide the error's kind. Callers take a full-disk error to mean that the old
    // contents remain.
    dir.sync_all().map_err(io::Error::other)
}
