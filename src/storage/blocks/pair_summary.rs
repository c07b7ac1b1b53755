//! Summaries of large key-value pairs. A summary is the pair without its value, and saves startup from reading the
//! pair. Summaries are optional. Each is a separate database row, because earlier releases ignore unknown rows but
//! would reject a changed block format.
//!
//! ```text
//! key     `o` | extent of the pair (file, start, length: u32)
//! value   checksum | revision (main i64, sub u32) | pair without its value
//! ```
//! The numbers are big endian. An earlier release leaves the row behind when it removes the pair, and may reuse the
//! extent. The stored revision detects such a stale row.

use bytes::{Buf, Bytes};

use super::super::row_batch::RowBatch;
use super::super::{Error, StoredChange, checksum, locate_damage};
use super::Blocks;
use super::block::MAX_PAIR_BYTES;
use super::files::Extent;
use crate::base::ids::FullRevision;
use crate::wire::without_value;

/// Maximum size of a pair's summary. A pair with a very long key gets none, because database rows must be small.
const MAX_BYTES: usize = 2 << 10;

/// Adds a database row with a summary (the pair without its value) for each large key-value pair in `changes`. `pairs`
/// holds the file locations of those pairs, as returned by `write_pairs`.
pub fn add_pair_summaries(changes: &[StoredChange], pairs: &[Extent], batch: &mut RowBatch) {
    let large = changes.iter().filter(|change| change.pair.len() > MAX_PAIR_BYTES);
    for (extent, StoredChange { at, pair, .. }) in pairs.iter().zip(large) {
        let [before, after] = without_value(pair);
        if before.len() + after.len() <= MAX_BYTES {
            let value = [&at.main.0.to_be_bytes()[..], &at.sub.to_be_bytes(), before, after].concat();
            batch.put(key(*extent), checksum::seal(&value));
        }
    }
}

pub(super) fn remove(pairs: &[Extent], batch: &mut RowBatch) {
    pairs.iter().for_each(|pair| batch.remove(key(*pair), MAX_BYTES));
}

impl Blocks {
    /// Reads the summary (the pair without its value) of the large key-value pair at revision `at`, if it has one.
    pub(super) fn read_pair_summary(&self, at: FullRevision, pair: Extent) -> Result<Option<Bytes>, Error> {
        let Some(row) = self.rows.read(&key(pair), &|_| true)? else { return Ok(None) };
        locate_damage(&self.directory, decode(at, row))
    }
}

/// Verifies and decodes a summary row. Returns `None` if the row belongs to a revision other than `at`.
pub(super) fn decode(at: FullRevision, row: Bytes) -> Result<Option<Bytes>, Error> {
    let name = || format!("the outline of the key-value pair at revision {}.{}", at.main, at.sub);
    let mut value = checksum::check_owned(row, name)?;
    let matches_revision = value.try_get_i64() == Ok(at.main.0) && value.try_get_u32() == Ok(at.sub);
    Ok(matches_revision.then_some(value))
}

pub(super) fn key(Extent { file, start, length }: Extent) -> Vec<u8> {
    [&b"o"[..], &file.to_be_bytes(), &start.to_be_bytes(), &length.to_be_bytes()].concat()
}
