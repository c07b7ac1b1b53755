//! Block summaries. A summary has the same changes as its block, but without the values. That is all that startup
//! needs, and it is much smaller than the block. Summaries are optional: if one is missing or corrupt, the block itself
//! is read.
//!
//! ```text
//! summary   extent of the block (file, start, length: u32) | a block as in block.rs, with these pairs:
//! pair      length u32 | pair without its value
//! ```
//! All numbers are little endian. `length` is the size of the complete pair, including its value. Large pairs are
//! represented by their extents, as in the block.

use bytes::{Buf, BufMut, Bytes};

use super::super::{Error, OutlinedChange};
use super::block::{self, Block, BlockEntry};
use super::files::Extent;
use crate::base::ids::FullRevision;
use crate::wire::without_value;

const EXTENT_BYTES: usize = 12;
/// A summary may be at most its block's length divided by this number. A longer summary would cost more than it saves
/// at startup.
const MAX_SIZE_DIVISOR: usize = 2;
/// Estimated summary bytes per change with a long Kubernetes key. Buffers are sized by it to avoid waste, because a
/// batch holds all its summaries in memory.
const TYPICAL_CHANGE_BYTES: usize = 256;

/// Encodes the summary of a block of `block_bytes`, or returns `None` if the summary would be too long. The caller must
/// fill in the block's extent with `set_block`.
pub(super) fn encode(entries: &[BlockEntry], block_bytes: usize) -> Option<Vec<u8>> {
    let mut out =
        Vec::with_capacity((entries.len() * TYPICAL_CHANGE_BYTES).min(block_bytes / MAX_SIZE_DIVISOR));
    out.put_bytes(0, EXTENT_BYTES);
    block::encode_into(&mut out, entries, |pair, out| {
        out.put_u32_le(u32::try_from(pair.len()).expect("a request is below 4 GiB"));
        without_value(pair).into_iter().for_each(|part| out.put_slice(part));
    });
    (out.len() <= block_bytes / MAX_SIZE_DIVISOR).then_some(out)
}

/// Writes the block's extent into its summary, so that `decode` can detect a summary of another block. After a crash,
/// file space may be reused, and a row may then point to a different summary.
pub(super) fn set_block(summary: &mut [u8], block: Extent) {
    let numbers = [block.file, block.start, block.length];
    for (field, number) in summary.as_chunks_mut::<4>().0.iter_mut().zip(numbers) {
        *field = number.to_le_bytes();
    }
}

/// Verifies and decodes the summary of the block at extent `block`.
///
/// # Errors
/// `Damaged` if the summary is corrupt or belongs to another block.
pub(super) fn decode(first: FullRevision, block: Extent, summary: Vec<u8>) -> Result<Block, Error> {
    let mut summary = Bytes::from(summary);
    let matches_block = summary.len() > EXTENT_BYTES
        && [block.file, block.start, block.length].into_iter().all(|number| summary.get_u32_le() == number);
    if !matches_block {
        let location = format!("the outline of revision {}.{}", first.main, first.sub);
        return Err(Error::Damaged { location, detail: "it belongs to another block".to_owned() });
    }
    Block::decode_owned(first, summary)
}

/// Finishes decoding a change from a summary: moves the length prefix of its key-value pair into `pair_bytes`.
pub(super) fn split_length(packed: OutlinedChange<'_>) -> OutlinedChange<'_> {
    let (length, pair) = packed.pair.split_at_checked(4).unwrap_or_default();
    let pair_bytes = length.iter().rfold(0, |bytes, byte| bytes << 8 | usize::from(*byte));
    OutlinedChange { pair, pair_bytes, ..packed }
}
