//! The checksum over all database rows, which is stored in its own row and updated by every batch. After a corrupt
//! record, sled silently skips the rest of that segment and continues with later ones. An intact applied entry
//! therefore does not prove that the other rows are intact.
//!
//! Earlier releases write rows without updating the checksum, so it is enforced only while the database contains the
//! empty file `CHECKSUM_MARKER`. All those releases remove that file before opening the database, because its name
//! looks like that of an unfinished sled file. Without the marker, the rows are accepted as they are, and the next
//! batch restores the checksum and the marker.

use std::collections::HashSet;
use std::path::Path;

use super::super::Error;
use super::super::checksum::{self, CHECKSUM_BYTES};
use super::super::disk::{io_error, private_file};
use super::super::row_batch::RowBatch;
use super::database::{retry_failed_read, sled_error};

/// The key of the row that holds the checksum over all other rows. It shares a sled page with the row of the last
/// applied raft entry, which every batch writes anyway.
pub(super) const KEY: &[u8] = b"as";
pub(super) const CHECKSUM_MARKER: &str = "rows-are-summed.generating";

/// An order-independent checksum of the database: the wrapping sum of the hashes of all rows except its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RowChecksum(u64);

impl RowChecksum {
    /// Reads all rows of the database in `path`, passes each to `visit`, and returns their checksum.
    ///
    /// # Errors
    /// `Damaged` if the checksum is enforced and differs from the one that the last batch stored. I/O errors.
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
            return Err(Error::Damaged { location: path.display().to_string(), detail });
        }
        Ok(sum)
    }

    /// Computes the checksum that the database will have after `batch`. Must be called before the batch is written.
    pub fn after_batch(self, db: &sled::Db, batch: &RowBatch) -> sled::Result<Self> {
        let (mut sum, mut seen) = (self, HashSet::with_capacity(batch.rows.len()));
        // Only the last write to each key counts.
        for (key, value) in batch.rows.iter().rev().filter(|(key, _)| seen.insert(key)) {
            let before = retry_failed_read(db, || db.get(key))?;
            sum = sum.after_write(key, before.as_deref(), value.as_deref());
        }
        Ok(sum)
    }

    /// Returns the checksum after a row has changed from `before` to `after`. `None` stands for a missing row.
    pub fn after_write(self, key: &[u8], before: Option<&[u8]>, after: Option<&[u8]>) -> Self {
        let [before, after] = [before, after].map(|value| value.map_or(0, |value| hash(key, value)));
        Self(self.0.wrapping_sub(before).wrapping_add(after))
    }

    pub fn encode(self) -> Vec<u8> {
        checksum::seal(&self.0.to_be_bytes())
    }
}

/// Creates the marker file that makes startup enforce the row checksum, and returns whether that succeeded. The stored
/// checksum must be correct and durable.
pub(super) fn create_marker(path: &Path) -> bool {
    let marked = private_file().open(path.join(CHECKSUM_MARKER));
    marked.inspect_err(|error| tracing::debug!(%error, "the next flush marks the sum of the rows")).is_ok()
}

/// Hashes a row from its key and its value's leading checksum. The rest of the value can be skipped, because every read
/// verifies it against that checksum.
fn hash(key: &[u8], value: &[u8]) -> u64 {
    let value_checksum = value.first_chunk::<CHECKSUM_BYTES>().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    checksum::mix_bits(u64::from(checksum::of(&[key])) << 32 | u64::from(value_checksum))
}
