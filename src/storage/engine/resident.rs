//! Keeps all pages of a live database in memory, so that sled never reads its file in the middle of a batch. Such a read
//! can fail, and leave half of the batch on the disk; see `batch`.
//!
//! The rows are usually small: 8 GB of values need at most about 170 MiB. But releases up to 0.5.0 also kept small
//! blocks in rows, and a member may have little memory for its data. So a database whose rows do not fit when it is
//! opened gets a limited cache instead, and relies on the repair in `batch`.

use super::super::Error;
use super::database::{Database, retry_while_locked};

/// With this size of its cache, sled evicts no page.
pub(super) const UNLIMITED: u64 = u64::MAX;
/// The rows may take this many times the size of a limited cache. For a server, that is an eighth of the memory limit.
const CACHE_MULTIPLE: u64 = 8;
/// The memory of a row in sled's pages, besides its key and value.
const ROW_OVERHEAD_BYTES: u64 = 128;

/// Opens an existing database for writes, and reads all its pages. `open` gets the size of the cache. If the rows do not
/// fit, it is called again with `cache_bytes`.
///
/// # Errors
/// Those of `open`. `Damaged`, `Full`, and I/O errors.
pub(super) fn open(
    cache_bytes: u64,
    open: impl Fn(u64) -> Result<Database, Error>,
) -> Result<Database, Error> {
    let (database, max_bytes) = (open(UNLIMITED)?, cache_bytes.saturating_mul(CACHE_MULTIPLE));
    // When sled reads a page, it may also write it.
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

/// Returns `false` as soon as the rows take more than `max_bytes` of memory.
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
