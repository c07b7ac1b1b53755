//! The guard that holds the lock on a data directory.

use std::fs::File;

/// Unlocks the data directory explicitly when dropped. Merely closing the file would not release the lock while another
/// thread spawns a process, because the child briefly has a copy of every open file descriptor.
#[derive(Debug)]
pub(crate) struct DirectoryLock(pub(super) File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // If unlocking fails, closing the file still releases the lock.
        drop(self.0.unlock());
    }
}
