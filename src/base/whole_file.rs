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
pub fn replace(path: &Path, draft: &Path, contents: &[u8]) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = File::open(folder.unwrap_or(Path::new(".")))?;
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(draft)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(draft, path)?;
    // The file has changed by now, so this error loses its kind.
    folder.sync_all().map_err(io::Error::other)
}
