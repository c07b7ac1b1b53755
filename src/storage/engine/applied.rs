//! The row of the applied entry. Each batch updates it, so that it names the state in the database. Without this row, a
//! database is incomplete.

use bytes::{Buf, BufMut};

use super::super::{Error, checksum};
use crate::base::ids::{LogIndex, LogPosition, Term};

/// Value of the row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedRow {
    pub position: LogPosition,
    /// See `Sizes::in_use`.
    pub in_use: u64,
}

impl AppliedRow {
    /// Key of the row.
    pub const KEY: &[u8] = b"a";

    pub fn encode(self) -> Vec<u8> {
        let mut value = Vec::with_capacity(24);
        value.put_u64(self.position.index.0);
        value.put_u64(self.position.term.0);
        value.put_u64(self.in_use);
        checksum::seal(&value)
    }

    /// # Errors
    /// `Damaged` if the row was modified, or has impossible numbers.
    pub fn decode(row: &[u8]) -> Result<Self, Error> {
        const DESCRIPTION: &str = "the row of the applied entry";
        let damaged =
            |detail: &str| Error::Damaged { place: DESCRIPTION.to_owned(), detail: detail.to_owned() };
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
