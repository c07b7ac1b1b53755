//! The database rows of blocks. A row holds the block itself, or the block's location in a file.

use bytes::{Buf, BufMut};

use super::super::Error;
use super::super::checksum::{self, CHECKSUM_BYTES};
use super::files::Extent;
use crate::base::ids::{FullRevision, Revision};

/// The first byte of every block row's key.
pub(super) const PREFIX: &[u8] = b"b";
const EXTENT_BYTES: usize = 12;

/// Where a block is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockLocation {
    /// The block is stored in its database row.
    Row,
    /// The block is stored in a block file. The second extent is that of its summary (a copy without values), if it has
    /// one.
    File(Extent, Option<Extent>),
}

impl BlockLocation {
    /// Returns the block's extent followed by its summary's extent, as far as they exist.
    pub fn extents(self) -> impl Iterator<Item = Extent> {
        let both = if let Self::File(block, summary) = self { [Some(block), summary] } else { [None; 2] };
        both.into_iter().flatten()
    }
}

pub(super) fn key(first: FullRevision) -> Vec<u8> {
    let mut key = Vec::with_capacity(13);
    key.put_slice(PREFIX);
    key.put_i64(first.main.0);
    key.put_u32(first.sub);
    key
}

/// Encodes the row of a block that is stored in a file: the extents of the block and of its summary. The row starts
/// with a change count of 0, which distinguishes it from a row that holds a block.
pub(super) fn encode_location(block: Extent, summary: Option<Extent>) -> Vec<u8> {
    let mut value = Vec::with_capacity(4 + 2 * EXTENT_BYTES);
    value.put_u32_le(0);
    for extent in [Some(block), summary].into_iter().flatten() {
        value.put_u32_le(extent.file);
        value.put_u32_le(extent.start);
        value.put_u32_le(extent.length);
    }
    checksum::seal(&value)
}

/// Decodes a block's location from its database row.
///
/// # Errors
/// `Damaged` if the row is corrupt. A row that holds the block itself is not verified here.
pub(super) fn decode_location(row: &[u8]) -> Result<BlockLocation, Error> {
    let is_in_file = row.get(CHECKSUM_BYTES..).is_some_and(|value| value.starts_with(&[0; 4]));
    if !is_in_file {
        return Ok(BlockLocation::Row);
    }
    let location = "the location of a block".to_owned();
    let mut value = checksum::check(row, || location.clone())?;
    value.advance(4);
    let has_summary = value.len() == 2 * EXTENT_BYTES;
    if !has_summary && value.len() != EXTENT_BYTES {
        return Err(damaged(location, "it has a wrong length"));
    }
    let mut extent =
        || Extent { file: value.get_u32_le(), start: value.get_u32_le(), length: value.get_u32_le() };
    Ok(BlockLocation::File(extent(), has_summary.then(extent)))
}

/// Decodes a block's first revision from its row key.
///
/// # Errors
/// `Damaged` if the key has a wrong length.
pub(super) fn first_revision(mut key: &[u8]) -> Result<FullRevision, Error> {
    if key.len() != 13 {
        return Err(damaged("the index of blocks".to_owned(), "a key has a wrong length"));
    }
    key.advance(1);
    Ok(FullRevision { main: Revision(key.get_i64()), sub: key.get_u32() })
}

fn damaged(location: String, detail: &str) -> Error {
    Error::Damaged { location, detail: detail.to_owned() }
}
