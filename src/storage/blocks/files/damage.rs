//! Damage in block files. A start reads few values, so a process that finds damage leaves a mark for the next start.
//! Otherwise that start would succeed, and stop at the same damage instead of replacing the store.

use std::fs;

use super::{BlockFiles, Error, Extent};
use crate::storage::device::{ReadFrom, SourceFile, drop_page_cache};
use crate::storage::disk::private_file;

/// The name of the mark, an empty file.
pub(super) const CORRUPTION_MARKER: &str = "suspect";

impl BlockFiles {
    /// Like `read`, without the page cache.
    pub fn read_from_device(&self, block: Extent) -> Result<Vec<u8>, Error> {
        match SourceFile::open(&self.path(block.file), ReadFrom::Device) {
            Ok(file) => file.read(block.start.into(), block.length as usize),
            Err(error) => {
                tracing::debug!(%error, "cannot read a block file without the cache");
                self.read(block)
            }
        }
    }

    /// Makes later reads of a file, also those of the next start, find what the device has.
    pub fn drop_cache(&self, number: u32) {
        drop_page_cache(&self.path(number));
    }

    /// If `fault` is damage, makes the next start read all values.
    #[cold]
    pub fn mark_if_corrupt(&self, fault: &Error) {
        if matches!(fault, Error::Damaged { .. })
            && let Err(error) = private_file().open(self.directory.join(CORRUPTION_MARKER))
        {
            tracing::warn!(%error, "cannot mark the store as damaged; the next start may miss the damage");
        }
    }

    /// Removes the mark of an earlier process, after all values have proved to be intact.
    pub fn clear_corruption_marker(&self) {
        if self.has_corruption_marker
            && let Err(error) = fs::remove_file(self.directory.join(CORRUPTION_MARKER))
        {
            tracing::warn!(%error, "the next start reads all values again");
        }
    }
}
