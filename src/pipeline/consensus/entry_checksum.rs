//! A checksum that reveals different entries with the same index and term. Pure.

use raft::eraftpb::Entry;

use super::log::is_change;
use crate::base::ids::LogIndex;

/// Distinguishes entries with the same index and term. Such entries exist only after a member lost its data and led
/// again in a term that it forgot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryChecksum {
    pub index: LogIndex,
    checksum: u64,
}

impl EntryChecksum {
    /// The checksum covers this many bytes. They include the entry's sequence number, which its proposer uses only
    /// once.
    const HEAD_BYTES: usize = 64;

    /// `None` for an entry without content.
    pub fn of(entry: &Entry) -> Option<Self> {
        let content = if is_change(entry) { &entry.context } else { &entry.data };
        let head = &content[..content.len().min(Self::HEAD_BYTES)];
        let checksum = u64::from(crc32c::crc32c(head)) << 32 | (content.len() as u64 & u64::from(u32::MAX));
        (!content.is_empty()).then_some(Self { index: LogIndex(entry.index), checksum })
    }

    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.index.0) << 64 | u128::from(self.checksum)).to_be_bytes()
    }

    /// `None` if the bytes are not a checksum. Older releases send none.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let packed = u128::from_be_bytes(bytes.try_into().ok()?);
        Some(Self { index: LogIndex((packed >> 64) as u64), checksum: packed as u64 })
    }
}
