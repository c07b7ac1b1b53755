//! Handles corruption in block files. Startup normally reads few values, so a process that finds corruption leaves a
//! *corruption marker*, which makes the next startup read all values. Without it, that startup would succeed, and the
//! member would stop at the same corruption again instead of replacing its store.

use std::fs;

use super::{BlockFiles, Error, Extent};
use crate::storage::device::{ReadFrom, SourceFile, drop_page_cache};
use crate::storage::disk::private_file;

/// Name of the empty file that makes the next startup verify all values.
pub(super) const CORRUPTION_MARKER: &str = "suspect";

impl BlockFiles {
    /// Reads an extent from the device, bypassing the page cache. Falls back to a normal read if opening the file for
    /// that fails.
    pub fn read_from_device(&self, block: Extent) -> Result<Vec<u8>, Error> {
        match SourceFile::open(&self.path(block.file), ReadFrom::Device) {
            Ok(file) => file.read(block.start.into(), block.length as usize),
            Err(error) => {
                tracing::debug!(%error, "cannot read a block file without the cache");
                self.read(block)
            }
        }
    }

    /// Drops a file from the page cache, so that later reads, including those of the next startup, see what is on the
    /// device.
    pub fn drop_cache(&self, number: u32) {
        drop_page_cache(&self.path(number));
    }

    /// If `fault` is `Damaged`, creates the corruption marker, which makes the next startup verify all values.
    #[cold]
    pub fn mark_if_corrupt(&self, fault: &Error) {
        if matches!(fault, Error::Damaged { .. })
            && let Err(error) = private_file().open(self.directory.join(CORRUPTION_MARKER))
        {
            tracing::warn!(%error, "cannot mark the store as damaged; the next start may miss the damage");
        }
    }

    /// Removes the marker file by which an earlier process recorded that it had found corruption. All values must have
    /// been verified first.
    pub fn clear_corruption_marker(&self) {
        if self.has_corruption_marker
            && let Err(error) = fs::remove_file(self.directory.join(CORRUPTION_MARKER))
        {
            tracing::warn!(%error, "the next start reads all values again");
        }
    }
}
