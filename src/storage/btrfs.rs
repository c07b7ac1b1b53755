//! Keeps a full btrfs usable. That file system writes each change to new space, unless the file was created
//! without copy-on-write (`chattr +C`). Such a file has no checksums of btrfs, but all its records have their own.

use std::fs::File;
use std::io;
use std::path::Path;

use super::disk::allocate;
use crate::base::system;

/// Like `allocate`, for a file that is later shortened. btrfs frees only whole extents, and each call makes one.
pub(super) fn allocate_in_chunks(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    const CHUNK_BYTES: usize = 1 << 20;
    let step = if bytes > CHUNK_BYTES as u64 && system::is_on_btrfs(file) { CHUNK_BYTES } else { usize::MAX };
    (0..bytes).step_by(step).try_for_each(|done| allocate(file, from + done, (bytes - done).min(step as u64)))
}

/// Lets the files that are created in a folder from now on be overwritten in place.
pub(super) fn disable_copy_on_write(directory: &Path) {
    let set = || -> io::Result<()> {
        let directory = File::open(directory)?;
        if system::is_on_btrfs(&directory) { system::turn_off_copy_on_write(&directory) } else { Ok(()) }
    };
    if let Err(error) = set() {
        tracing::warn!(%error, path = %directory.display(), "cannot turn off copy-on-write, so a full disk may stop the server");
    }
}

/// Whether overwriting a file needs new space. That cannot be changed once the file has data.
pub(super) fn copies_on_write(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| system::copies_on_write(&file))
}
