//! Replaces a small file as a whole. After a crash, it has either its old or its new contents.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes `draft`, and renames it to `path`, which is in the same folder. Only the owner may read the file. It is
/// durable when this returns.
///
/// # Errors
/// I/O errors. After one that reports a full disk, the file has its old contents.
pub fn replace(path: &Path, temp_path: &Path, contents: &[u8]) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = File::open(dir.unwrap_or(Path::new(".")))?;
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(temp_path)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    // The file has changed by now, so this error loses its kind.
    dir.sync_all().map_err(io::Error::other)
}
