//! Disposes of a *retired* database: one that a defragmentation has replaced and unlinked. This module closes it after
//! its last reader has finished, and then truncates its file in chunks. Freeing all the space at once could keep the
//! device busy long enough to delay WAL fsyncs. The file's contents are never read.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use super::database::LiveDatabase;

/// Minimum bytes freed per step, which takes a device about half a millisecond. With the mount option `discard`,
/// removing 600 MB at once delayed an fsync by 203 ms. In chunks, the delay was at most 11 ms.
const MIN_CHUNK_BYTES: u64 = 512 << 10;
/// Maximum number of steps to free a file, so a larger file gets larger chunks. The caller pauses after each step,
/// while a client waits for the defragmentation to finish.
const MAX_CHUNKS: u64 = 256;
/// Maximum time to wait for the old database's readers, and then again for sled's threads to close its file. After a
/// timeout, the space is freed by whoever closes the file last.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// A database that a defragmentation has replaced, and whose space is being freed gradually. Dropping it frees the
/// remaining space at once.
pub(super) struct RetiredDatabase {
    live: Option<Arc<LiveDatabase>>,
    /// sled's main file, or `None` if it could not be opened. In that case, its space is freed all at once.
    file: Option<File>,
    /// The file's remaining length.
    bytes: u64,
    /// Bytes to free in each call of `free_chunk`.
    chunk_bytes: u64,
    deadline: Instant,
}

impl RetiredDatabase {
    /// Takes over a database that has been replaced. Must be called before its directory is removed.
    pub fn new(live: Arc<LiveDatabase>, database: &Path) -> Self {
        let open = || {
            let file = File::options().write(true).open(database.join("db"))?;
            let bytes = file.metadata()?.len();
            Ok((file, bytes))
        };
        let opened = open()
            .inspect_err(|error: &std::io::Error| tracing::debug!(%error, "a retired store is freed at once"))
            .ok();
        let (file, bytes) = opened.unzip();
        let bytes = bytes.unwrap_or(0);
        let chunk_bytes = (bytes / MAX_CHUNKS).max(MIN_CHUNK_BYTES);
        let mut retired =
            Self { live: Some(live), file, bytes, chunk_bytes, deadline: Instant::now() + RELEASE_TIMEOUT };
        retired.close();
        retired
    }

    /// Closes the database once it is unused, and then frees one chunk of its file per call. Returns `true` if it must
    /// be called again.
    pub fn free_chunk(&mut self) -> bool {
        if !self.close() {
            return true;
        }
        let Some(file) = &self.file else {
            return false;
        };
        // The file is locked as long as sled has it open.
        if flock(file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Instant::now() < self.deadline;
        }
        self.bytes = self.bytes.saturating_sub(self.chunk_bytes);
        let truncated = file.set_len(self.bytes);
        truncated.inspect_err(|error| tracing::debug!(%error, "a retired store is freed at once")).is_ok()
            && self.bytes > 0
    }

    /// Closes the replaced database if no reader uses it or the wait for its readers has timed out, and returns whether
    /// it is released. Waiting keeps the last reader from closing it: sled then fsyncs the file and frees hundreds of
    /// MiB, which would stall that reader or the writing of a batch.
    fn close(&mut self) -> bool {
        let Some(live) = &self.live else {
            return true;
        };
        if Arc::strong_count(live) > 1 && Instant::now() < self.deadline {
            return false;
        }
        self.live = None;
        self.deadline = Instant::now() + RELEASE_TIMEOUT;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::database::Database;
    use super::*;

    #[test]
    fn an_unused_file_is_freed_in_chunks() {
        let directory = tempfile::tempdir().expect("a folder");
        let live = |name: &str| {
            let database = Database::create_unsynced(&directory.path().join(name), 1 << 20).expect("begun");
            Arc::new(LiveDatabase::new(database, 1))
        };
        let held = File::create_new(directory.path().join("db")).expect("made");
        held.set_len(2 * MIN_CHUNK_BYTES + 1).expect("resized");
        flock(&held, FlockOperation::LockExclusive).expect("locked");
        let bytes = || held.metadata().expect("the file exists").len();
        let mut retired = RetiredDatabase::new(live("one"), directory.path());
        assert!(retired.free_chunk());
        assert_eq!(bytes(), 2 * MIN_CHUNK_BYTES + 1);
        retired.deadline = Instant::now();
        assert!(!retired.free_chunk(), "the wait has a limit");
        flock(&held, FlockOperation::Unlock).expect("unlocked");
        let left = [(); 3].map(|()| (retired.free_chunk(), bytes()));
        assert_eq!(left, [(true, MIN_CHUNK_BYTES + 1), (true, 1), (false, 0)]);
        assert!(!RetiredDatabase::new(live("two"), &directory.path().join("missing")).free_chunk());
    }
}
