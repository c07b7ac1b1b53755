//! Batches for sled, and what happens if one fails halfway.
//!
//! A batch of sled is atomic only if it succeeds. With a limited cache, sled reads pages meanwhile, also for its own
//! garbage collection; `resident` avoids that where it can. If such a read fails, sled keeps the rows so far as single
//! writes, and accepts further calls. No start accepts a database with half a batch. So the batch must be completed
//! before the next flush, or that flush must never happen.

use std::path::Path;

use super::super::Error;
use super::super::row_batch::RowBatch;
use super::database::{LiveDatabase, retry_failed_read};
use super::row_checksum::{self, RowChecksum};

/// A batch for sled, with the sum and the rows whose key satisfies `holds`.
pub(super) fn build(
    rows: &RowBatch,
    checksum: RowChecksum,
    includes_key: impl Fn(&[u8]) -> bool,
) -> sled::Batch {
    let mut batch = sled::Batch::default();
    batch.insert(row_checksum::KEY, checksum.encode());
    for (key, value) in rows.rows.iter().filter(|(key, _)| includes_key(key)) {
        match value {
            Some(value) => batch.insert(key.as_slice(), value.as_slice()),
            None => batch.remove(key.as_slice()),
        }
    }
    batch
}

/// Writes all rows of a failed batch again. These are single writes, because a second batch would begin by passing the
/// first half to the disk.
///
/// # Errors
/// `Io`, whatever the cause: the database is abandoned, and the process must end.
pub(super) fn complete(
    live: &LiveDatabase,
    directory: &Path,
    rows: &RowBatch,
    checksum: RowChecksum,
    cause: &Error,
) -> Result<(), Error> {
    tracing::warn!(error = %cause, "a store batch was only partially written; rewriting its rows");
    let completed = live.write(directory, |db| {
        for (key, value) in &rows.rows {
            retry_failed_read(db, || match value {
                Some(value) => db.insert(key, value.as_slice()),
                None => db.remove(key),
            })?;
        }
        retry_failed_read(db, || db.insert(row_checksum::KEY, checksum.encode())).map(drop)
    });
    completed.map_err(|error| {
        // After a failed write, sled flushes nothing anyway, and readers may be stuck in it.
        if !live.has_failed() {
            live.abandon();
        }
        let source = std::io::Error::other(format!("a batch cannot be completed: {error}"));
        Error::Io { path: directory.display().to_string(), source }
    })
}
