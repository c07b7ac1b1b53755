//! Builds sled batches, and completes a batch that fails halfway.
//!
//! A sled batch is atomic only if it succeeds. With a limited cache, sled reads pages during a batch, including for its
//! own garbage collection; `resident` avoids that where possible. If such a read fails, sled keeps the rows written so
//! far as individual writes, and accepts further calls. Startup rejects a database that contains half a batch. The
//! batch must therefore be completed before the next flush, or that flush must never happen.

use std::path::Path;

use super::super::Error;
use super::super::row_batch::RowBatch;
use super::database::{LiveDatabase, retry_failed_read};
use super::row_checksum::{self, RowChecksum};

/// Builds a sled batch from the row checksum and those `rows` whose key `includes_key` accepts.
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

/// Writes `rows` one by one, and returns the new row checksum. This is faster than a batch, but not atomic.
pub(super) fn write_singly(
    db: &sled::Db,
    rows: &RowBatch,
    mut checksum: RowChecksum,
) -> sled::Result<RowChecksum> {
    for (key, value) in &rows.rows {
        let before = match value {
            Some(value) => db.insert(key, value.as_slice())?,
            None => db.remove(key)?,
        };
        checksum = checksum.after_write(key, before.as_deref(), value.as_deref());
    }
    db.insert(row_checksum::KEY, checksum.encode())?;
    Ok(checksum)
}

/// Rewrites all rows of a batch that failed halfway. It uses individual writes, because a second batch would start by
/// writing the incomplete first one to disk.
///
/// # Errors
/// `Io`, whatever the cause. The database is then abandoned, and the process must exit.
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
        // Abandon the database so that the partial batch is never flushed. After a failed write, sled flushes nothing
        // anyway, and abandoning could block on readers that are stuck in sled.
        if !live.has_failed() {
            live.abandon();
        }
        let source = std::io::Error::other(format!("a batch cannot be completed: {error}"));
        Error::Io { path: directory.display().to_string(), source }
    })
}
