//! A retired database: a defragmentation has replaced it and removed its name. This module closes it after its last
//! reader, and then frees the space of its file in pieces. All at once could keep the device busy for so long that
//! flushes of the log wait. The contents of the file are never read.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use super::database::LiveDatabase;

/// Bytes that a device frees in about half a millisecond. With the mount option `discard`, a flush was delayed by 203
/// ms when 600 MB were removed at once. In pieces, the delay was 11 ms at most.
const MIN_CHUNK_BYTES: u64 = 512 << 10;
/// The caller pauses after each piece, and a client waits for the end. A larger file is therefore freed
/// in larger pieces.
const MAX_CHUNKS: u64 = 256;
/// The longest wait for readers of the database, and then for sled's threads to close the file. After that, the last
/// user frees the space.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// When this is dropped, the rest of the space is freed at once.
pub(super) struct RetiredDatabase {
    live: Option<Arc<LiveDatabase>>,
    /// `None` if the file could not be opened. Its space is then freed at once.
    file: Option<File>,
    /// Bytes that are left of the file.
    bytes: u64,
    /// Bytes to free per call.
    chunk_bytes: u64,
    deadline: Instant,
}

impl RetiredDatabase {
    /// Must be called after the database was replaced, and before its name is removed.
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

    /// Closes the database, or frees a piece of its file, once it is unused. Returns `true` if it must be called again.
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

    /// Closes the database once no reader uses it. Otherwise its last reader would close it: sled then syncs the file
    /// and frees hundreds of MiB. That would stall a reader or `apply`.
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
