//! The sum over all rows, which each batch updates in a row of its own. After a damaged record, sled skips the rest of
//! that segment without a word, and continues with later ones. So the applied entry alone does not prove the other rows.
//!
//! Earlier releases write rows without updating the sum. It therefore binds only while the database has the empty file
//! `MARK`. They all remove that file before they open the database, because its name is like that of an unfinished file
//! of sled. Without the mark, the rows are taken as they are, and the next batch brings sum and mark back.

use std::collections::HashSet;
use std::path::Path;

use super::super::Error;
use super::super::checksum::{self, CHECKSUM_BYTES};
use super::super::disk::{io_error, private_file};
use super::super::row_batch::RowBatch;
use super::database::{retry_failed_read, sled_error};

/// The key of the row. It shares a page of sled with the applied entry, which each batch writes anyway.
pub(super) const KEY: &[u8] = b"as";
pub(super) const CHECKSUM_MARKER: &str = "rows-are-summed.generating";

/// The wrapping sum of the hashes of all other rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RowChecksum(u64);

impl RowChecksum {
    /// Reads all rows of the database in `path`, and shows each to `visit`.
    ///
    /// # Errors
    /// `Damaged` unless they are the rows that its last batch has left. I/O errors.
    pub fn verified(db: &sled::Db, path: &Path, mut visit: impl FnMut(&[u8], &[u8])) -> Result<Self, Error> {
        let (mut sum, mut stored) = (Self::default(), None);
        for row in db.iter() {
            let (key, value) = row.map_err(|error| sled_error(path, error))?;
            visit(&key, &value);
            if key == KEY {
                stored = Some(value.to_vec());
            } else {
                sum.0 = sum.0.wrapping_add(hash(&key, &value));
            }
        }
        let is_enforced = path.join(CHECKSUM_MARKER).try_exists().map_err(|source| io_error(path, source))?;
        if is_enforced && stored != Some(sum.encode()) {
            let detail = "its rows do not match its applied entry".to_owned();
            return Err(Error::Damaged { place: path.display().to_string(), detail });
        }
        Ok(sum)
    }

    /// The sum after a batch that is not written yet.
    pub fn after_batch(self, db: &sled::Db, batch: &RowBatch) -> sled::Result<Self> {
        let (mut sum, mut seen) = (self.0, HashSet::with_capacity(batch.rows.len()));
        // Only the last write of a key counts.
        for (key, value) in batch.rows.iter().rev().filter(|(key, _)| seen.insert(key)) {
            let before = retry_failed_read(db, || db.get(key))?;
            sum = sum.wrapping_sub(before.map_or(0, |before| hash(key, &before)));
            sum = sum.wrapping_add(value.as_ref().map_or(0, |value| hash(key, value)));
        }
        Ok(Self(sum))
    }

    pub fn encode(self) -> Vec<u8> {
        checksum::seal(&self.0.to_be_bytes())
    }
}

/// Makes the sum of a database binding. Its row must be right and durable. Returns whether that has succeeded.
pub(super) fn create_marker(path: &Path) -> bool {
    let marked = private_file().open(path.join(CHECKSUM_MARKER));
    marked.inspect_err(|error| tracing::debug!(%error, "the next flush marks the sum of the rows")).is_ok()
}

/// A value begins with its checksum, which each read verifies.
fn hash(key: &[u8], value: &[u8]) -> u64 {
    let value_checksum = value.first_chunk::<CHECKSUM_BYTES>().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    checksum::mix_bits(u64::from(checksum::of(&[key])) << 32 | u64::from(value_checksum))
}
