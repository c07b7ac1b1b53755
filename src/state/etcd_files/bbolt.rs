//! The file format of bbolt, etcd's storage engine. A file is a tree of buckets, and each bucket is a B+tree of
//! key-value pairs. Trees consist of pages. A page has a header, then 16-byte elements, and then the keys and values.
//! Numbers are little-endian.

mod read;
mod write;

pub(crate) use read::database_bytes;
pub use read::{BucketRoot, File};
pub use write::{BucketWriter, Layout, Page, PageWriter};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The sizes of a page header and of an element.
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag that marks a leaf element whose value is a bucket.
const BUCKET: u32 = 1;
/// The size of a meta page's fields before its checksum, excluding the page header.
const META_BYTES: usize = 56;

/// Computes the 64-bit FNV-1a hash, which bbolt uses as the checksum of meta pages.
fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests;
