//! Keeps all of sled's pages in memory, so that sled never reads its file in the middle of a batch. Such a read can
//! fail and leave half of the batch on disk; see `batch`.
//!
//! The rows are usually small: 8 GB of values need at most about 170 MiB. However, releases up to 0.5.0 also stored
//! small blocks in rows, and a member may have little memory relative to its data. If the rows do not fit when the
//! database is opened, it gets a limited cache instead, and relies on the repair in `batch`.

use super::super::Error;
use super::database::{Database, retry_while_locked};

/// A cache size at which sled never evicts a page.
pub(super) const UNLIMITED: u64 = u64::MAX;
/// All database rows stay in memory if they need at most this multiple of sled's configured cache size. For a server,
/// that is an eighth of the memory limit.
const CACHE_MULTIPLE: u64 = 8;
/// Memory overhead of a row in sled's pages, in addition to its key and value.
const ROW_OVERHEAD_BYTES: u64 = 128;

/// Opens an existing database for writing, and loads all its pages. `open` receives sled's cache size: first
/// `UNLIMITED`, and then, if the rows do not fit into memory, `cache_bytes` in a second call.
///
/// # Errors
/// Errors returned by `open`. `Damaged`, `Full`, and I/O errors.
pub(super) fn open(
    cache_bytes: u64,
    open: impl Fn(u64) -> Result<Database, Error>,
) -> Result<Database, Error> {
    let (database, max_bytes) = (open(UNLIMITED)?, cache_bytes.saturating_mul(CACHE_MULTIPLE));
    // Loading runs as a write, because sled may write a page when it reads it.
    if database.write(|db| load_pages(db, max_bytes))? {
        return Ok(database);
    }
    drop(database);
    tracing::warn!(
        max_bytes,
        "the rows of the store's database do not fit into their share of the memory limit, so disk read errors can \
         corrupt the store; raise --memory-limit, or compact the history and restart"
    );
    retry_while_locked(|| open(cache_bytes))
}

/// Reads all rows to load their pages. Stops and returns `false` as soon as they take more than `max_bytes` of memory.
fn load_pages(db: &sled::Db, max_bytes: u64) -> sled::Result<bool> {
    let mut bytes = 0;
    for row in db.iter() {
        let (key, value) = row?;
        bytes += ROW_OVERHEAD_BYTES + (key.len() + value.len()) as u64;
        if bytes > max_bytes {
            return Ok(false);
        }
    }
    Ok(true)
}
