//! Keeps the server working on a full btrfs file system. btrfs needs new space for every write, unless the file was
//! created without copy-on-write (`chattr +C`). btrfs keeps no checksums for such a file, but all records in it have
//! their own.

use std::fs::File;
use std::io;
use std::path::Path;

use super::disk::allocate;
use crate::base::system;

/// Allocates space for a file that will later be truncated. On btrfs it allocates 1 MiB at a time, because each call
/// creates one extent, and btrfs frees only whole extents.
pub(super) fn allocate_in_chunks(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    const CHUNK_BYTES: usize = 1 << 20;
    let step = if bytes > CHUNK_BYTES as u64 && system::is_on_btrfs(file) { CHUNK_BYTES } else { usize::MAX };
    (0..bytes).step_by(step).try_for_each(|done| allocate(file, from + done, (bytes - done).min(step as u64)))
}

/// On btrfs, disables copy-on-write for all files subsequently created in `directory`, so that overwriting them needs
/// no new space.
pub(super) fn disable_copy_on_write(directory: &Path) {
    let set = || -> io::Result<()> {
        let directory = File::open(directory)?;
        if system::is_on_btrfs(&directory) { system::turn_off_copy_on_write(&directory) } else { Ok(()) }
    };
    if let Err(error) = set() {
        tracing::warn!(%error, path = %directory.display(), "cannot turn off copy-on-write, so a full disk may stop the server");
    }
}

/// Checks whether overwriting the file needs new space. This attribute cannot be changed once the file has data.
pub(super) fn copies_on_write(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| system::copies_on_write(&file))
}
