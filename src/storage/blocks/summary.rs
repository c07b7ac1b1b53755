//! Outlines of blocks: the same changes, but pairs without their values. A start needs no more, and an outline is a
//! small part of its block. Nothing relies on outlines: if one is missing or damaged, the block itself is read.
//!
//! ```text
//! outline   extent of the block (file, start, length: u32) | a block as in block.rs, with these pairs:
//! pair      length u32 | pair without its value
//! ```
//! All numbers are little endian. The length is that of the whole pair. Large pairs have their own extents here, too.

use bytes::{Buf, BufMut, Bytes};

use super::super::{Error, OutlinedChange};
use super::block::{self, Block, BlockEntry};
use super::files::Extent;
use crate::base::ids::FullRevision;
use crate::wire::without_value;

const EXTENT_BYTES: usize = 12;
/// An outline may have at most one byte in `SHARE` of its block's length. A longer one would cost more
/// than a start gains.
const MAX_SIZE_DIVISOR: usize = 2;
/// Room for a change with a long key of Kubernetes. A batch holds all its outlines at once.
const TYPICAL_CHANGE_BYTES: usize = 256;

/// The outline of a block that has `block_bytes` bytes, or `None` if it would be too long. The caller
/// must still call `set_block` for it.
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

/// Records which block the outline belongs to. After a crash, file space may be reused, and a row may
/// then lead to a different outline.
pub(super) fn set_block(summary: &mut [u8], block: Extent) {
    let numbers = [block.file, block.start, block.length];
    for (field, number) in summary.chunks_exact_mut(4).zip(numbers) {
        field.copy_from_slice(&number.to_le_bytes());
    }
}

/// Decodes the outline of a block.
///
/// # Errors
/// `Damaged` unless it was written for this block.
pub(super) fn decode(first: FullRevision, block: Extent, summary: Vec<u8>) -> Result<Block, Error> {
    let mut summary = Bytes::from(summary);
    let matches_block = summary.len() > EXTENT_BYTES
        && [block.file, block.start, block.length].into_iter().all(|number| summary.get_u32_le() == number);
    if !matches_block {
        let place = format!("the outline of revision {}.{}", first.main, first.sub);
        return Err(Error::Damaged { place, detail: "it belongs to another block".to_owned() });
    }
    Block::decode_owned(first, summary)
}

/// A change of an outline, after it was decoded like a change of a block. This separates the pair from
/// the length before it.
pub(super) fn split_length(packed: OutlinedChange<'_>) -> OutlinedChange<'_> {
    let (length, pair) = packed.pair.split_at_checked(4).unwrap_or_default();
    let pair_bytes = length.iter().rfold(0, |bytes, byte| bytes << 8 | usize::from(*byte));
    OutlinedChange { pair, pair_bytes, ..packed }
}
