//! The database row that records the last applied raft entry, like etcd's consistent index. Every batch updates it, so
//! it identifies the state that the database holds. A database without this row is incomplete.

use bytes::{Buf, BufMut};

use super::super::{Error, checksum};
use crate::base::ids::{LogIndex, LogPosition, Term};

/// The last applied raft entry, and the store's logical size after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedRow {
    pub position: LogPosition,
    /// The store's logical size; see `Sizes::in_use`.
    pub in_use: u64,
}

impl AppliedRow {
    /// The database key of the applied entry's row.
    pub const KEY: &[u8] = b"a";

    pub fn encode(self) -> Vec<u8> {
        let mut value = Vec::with_capacity(24);
        value.put_u64(self.position.index.0);
        value.put_u64(self.position.term.0);
        value.put_u64(self.in_use);
        checksum::seal(&value)
    }

    /// Verifies and decodes the applied entry's row.
    ///
    /// # Errors
    /// `Damaged` if the row is corrupt, or its index or term is out of range.
    pub fn decode(row: &[u8]) -> Result<Self, Error> {
        const DESCRIPTION: &str = "the row of the applied entry";
        let damaged =
            |detail: &str| Error::Damaged { location: DESCRIPTION.to_owned(), detail: detail.to_owned() };
        let mut value = checksum::check(row, || DESCRIPTION.to_owned())?;
        if value.len() != 24 {
            return Err(damaged("it has a wrong length"));
        }
        let position = LogPosition { index: LogIndex(value.get_u64()), term: Term(value.get_u64()) };
        if position.index.0.max(position.term.0) > i64::MAX as u64 {
            return Err(damaged("its entry or term is too large"));
        }
        Ok(Self { position, in_use: value.get_u64() })
    }
}
