//! A checksum that detects different raft entries with the same index and term.

use raft::eraftpb::Entry;

use super::log::is_change;
use crate::base::ids::LogIndex;

/// Distinguishes entries with the same index and term. Such entries exist only if a member lost its data and then
/// became leader again in a term that it had forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryChecksum {
    pub index: LogIndex,
    checksum: u64,
}

impl EntryChecksum {
    /// The number of leading bytes of an entry that the checksum covers. They include the entry's sequence number,
    /// which its proposer never reuses.
    const HEAD_BYTES: usize = 64;

    /// Computes the checksum of `entry`. Returns `None` if the entry has no payload.
    pub fn of(entry: &Entry) -> Option<Self> {
        let content = if is_change(entry) { &entry.context } else { &entry.data };
        let head = &content[..content.len().min(Self::HEAD_BYTES)];
        let checksum = u64::from(crc32c::crc32c(head)) << 32 | (content.len() as u64 & u64::from(u32::MAX));
        (!content.is_empty()).then_some(Self { index: LogIndex(entry.index), checksum })
    }

    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.index.0) << 64 | u128::from(self.checksum)).to_be_bytes()
    }

    /// Decodes a checksum. Returns `None` if `bytes` has the wrong length, as with older releases, which send no
    /// checksum.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let packed = u128::from_be_bytes(bytes.try_into().ok()?);
        Some(Self { index: LogIndex((packed >> 64) as u64), checksum: packed as u64 })
    }
}
