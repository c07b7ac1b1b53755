//! Exposes the block encoders and decoders to `tests/fuzz`, without needing a store.

use bytes::Buf;

use super::super::checksum::CHECKSUM_BYTES;
use super::super::{Error, StoredChange, VisitChange};
use super::block::{self, Block, BlockEntry};
use super::files::Extent;
use super::rows::{self, BlockLocation};
use super::summary;
use crate::base::ids::{FullRevision, Revision};

const EXTENT: Extent = Extent { file: 1, start: 4096, length: 100 };

/// Encodes `changes` in four forms: a block, a block summary without its leading extent, a block whose key-value pairs
/// are all external, and a row that holds a block's location.
pub fn encode(changes: &[StoredChange]) -> [Vec<u8>; 4] {
    let entries =
        |extent| changes.iter().map(|change| BlockEntry::from_change(change, extent)).collect::<Vec<_>>();
    let mut summary = summary::encode(&entries(None), block::BLOCK_BYTES).expect("the changes are few");
    [
        block::encode(&entries(None)),
        summary.split_off(size_of::<Extent>()),
        block::encode(&entries(Some(EXTENT))),
        rows::encode_location(EXTENT, Some(EXTENT)),
    ]
}

/// Decodes one of the forms that `encode` produces, and returns it re-encoded. `visit` receives the inline changes,
/// decoded as in a block summary.
///
/// # Errors
/// `Damaged`.
pub fn decode_and_encode(row: &[u8], visit: &mut VisitChange<'_>) -> Result<Vec<u8>, Error> {
    if let BlockLocation::File(block, summary) = rows::decode_location(row)? {
        return Ok(rows::encode_location(block, summary));
    }
    // A store takes the first revision from the row's key. There is no key here, so take it from the first change.
    let mut first = row.get(CHECKSUM_BYTES + 4..).and_then(|changes| changes.get(..12)).unwrap_or(&[0; 12]);
    let first = FullRevision { main: Revision(first.get_i64_le()), sub: first.get_u32_le() };
    let block = Block::decode(first, row)?;
    let entries: Vec<_> = block.entries().collect();
    for (position, entry) in entries.iter().enumerate() {
        assert_eq!(block.find(entry.at), Some(position), "a change of a valid block is found");
        if let Some(change) = block.inline_change(position) {
            visit(summary::split_length(change));
        }
    }
    Ok(block::encode(&entries))
}
