//! The held lock of a data directory.

use std::fs::File;

/// Dropping it unlocks the directory at once. Closing would not, while another thread starts a program, because the new
/// process has a copy of every open file for a moment.
#[derive(Debug)]
pub(crate) struct DirectoryLock(pub(super) File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // After a failure, closing the file still unlocks it.
        drop(self.0.unlock());
    }
}
