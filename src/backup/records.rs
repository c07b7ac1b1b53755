//! Encodes and decodes the content of segments and full backups. An *effect* is a change to a key, or to a row for a
//! lease, user or role. A segment contains raft entries with their effects, and a full backup contains only effects.
//! Numbers are little endian. Decoding never allocates memory based on a stored length.
//!
//! ```text
//! entry     index u64 | term u64 | revision i64 | time i64 | length u32 | effects
//! effect    kind u8 | length u32 | body
//! 1 put, 2 deletion              revision i64 | sub-revision u32 | mvccpb.KeyValue
//! 3 row, 4 removal of a row      table u8 | length of the key u32 | key | value
//! ```
//!
//! An entry holds the effects of one raft log entry, in order, and the revision after them. Its time is in microseconds
//! since 1970, and was read by the writer after the entry was committed and before it was applied. Each length counts
//! the bytes of the next field. The `KeyValue` of a deletion contains only the key, and the removal of a row has no
//! value.
//!
//! Rows are encoded as in the store, where numbers are 8 bytes long and big endian:
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | 0 | the id of a lease | its TTL, and the seconds that were left at its last checkpoint or 0 |
//! | 1 | `s` | one byte that is 1 if authentication is on, and the revision of the users |
//! | 1 | `u` and a name, `r` and a name | etcd's `authpb.User`, or `authpb.Role` |

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::base::ids::{FullRevision, LogPosition, Revision};
use crate::storage::{StoredChange, Table, TableWrite};

const PUT: u8 = 1;
const DELETION: u8 = 2;
const ROW: u8 = 3;
const REMOVAL: u8 = 4;
/// The tables that a backup includes, indexed by their number in the encoding. Members and alarms are left out because
/// they belong to one cluster, and a restore creates a new cluster.
pub(super) const TABLES: [Table; 2] = [Table::Lease, Table::Auth];
/// Maximum encoded size of an effect (a change to one key, or to a lease or auth row), excluding its key-value pair or
/// its row's key and value.
pub(crate) const EFFECT_BYTES: usize = 17;
/// Encoded size of a raft entry in a segment, excluding its effects (its changes to keys, leases, users and roles).
pub(crate) const ENTRY_BYTES: usize = 36;
const TRUNCATED: &str = "a record is truncated";

/// Identifies the state of the cluster after one raft log entry.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RestorePoint {
    pub index: u64,
    pub term: u64,
    pub revision: i64,
    /// When a member applied the raft entry of this restore point, or confirmed that no later entry had been committed,
    /// in microseconds since 1970.
    pub time: i64,
}

impl RestorePoint {
    pub fn new(position: LogPosition, revision: Revision, time: i64) -> Self {
        Self { index: position.index.0, term: position.term.0, revision: revision.0, time }
    }

    /// Checks whether two restore points have the same index, term and revision. Timestamps are ignored, because each
    /// member records its own.
    pub fn is_same_entry(&self, other: &Self) -> bool {
        (self.index, self.term, self.revision) == (other.index, other.term, other.revision)
    }
}

/// Returns this machine's wall-clock time in microseconds since 1970, the unit of backup timestamps.
pub(crate) fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}

pub(crate) enum Effect {
    Change(StoredChange),
    Row(TableWrite),
}

/// Appends an encoded entry to `out`. `after` is the state after the entry. The `effects` callback must append the
/// entry's effects, which must total less than 4 GiB.
pub(crate) fn put_entry(out: &mut Vec<u8>, after: RestorePoint, effects: impl FnOnce(&mut Vec<u8>)) {
    out.put_u64_le(after.index);
    out.put_u64_le(after.term);
    out.put_i64_le(after.revision);
    out.put_i64_le(after.time);
    put_with_length(out, effects);
}

pub(crate) fn put_change(out: &mut Vec<u8>, change: &StoredChange) {
    out.put_u8(if change.tombstone { DELETION } else { PUT });
    put_with_length(out, |out| {
        out.put_i64_le(change.at.main.0);
        out.put_u32_le(change.at.sub);
        out.extend_from_slice(&change.pair);
    });
}

/// Encodes a write or removal of a table row and appends it to `out`. Appends nothing unless the row is in the lease or
/// auth table, the only tables that backups include.
pub(crate) fn put_row(out: &mut Vec<u8>, row: &TableWrite) {
    let Some((number, _)) = (0..).zip(TABLES).find(|(_, table)| *table == row.table) else { return };
    out.put_u8(if row.value.is_some() { ROW } else { REMOVAL });
    put_with_length(out, |out| {
        out.put_u8(number);
        put_with_length(out, |out| out.extend_from_slice(&row.key));
        out.extend_from_slice(row.value.as_deref().unwrap_or_default());
    });
}

fn put_with_length(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    out.put_u32_le(0);
    let start = out.len();
    body(out);
    let length = u32::try_from(out.len() - start).expect("a record has less than 4 GiB");
    out[start - 4..start].copy_from_slice(&length.to_le_bytes());
}

/// Removes the first entry from `entries`, and returns the restore point after it and its encoded effects.
pub(crate) fn take_entry(entries: &mut Bytes) -> Result<(RestorePoint, Bytes), &'static str> {
    let mut header = take(entries, 32)?;
    let (index, term) = (header.get_u64_le(), header.get_u64_le());
    let after = RestorePoint { index, term, revision: header.get_i64_le(), time: header.get_i64_le() };
    Ok((after, take_with_length(entries)?))
}

/// Returns the restore point just before an entry. Only the index and revision are adjusted; the term and timestamp
/// remain those of the entry.
pub(crate) fn point_before((after, effects): &(RestorePoint, Bytes)) -> RestorePoint {
    let mut effects = effects.clone();
    let revision = std::iter::from_fn(|| take_effect(&mut effects).ok()).find_map(|effect| match effect {
        Effect::Change(change) => Some(change.at.main.0.saturating_sub(1)),
        Effect::Row(_) => None,
    });
    RestorePoint {
        index: after.index.saturating_sub(1),
        revision: revision.unwrap_or(after.revision),
        ..*after
    }
}

pub(crate) fn take_effect(effects: &mut Bytes) -> Result<Effect, &'static str> {
    let kind = effects.try_get_u8().or(Err(TRUNCATED))?;
    let mut body = take_with_length(effects)?;
    match kind {
        PUT | DELETION => {
            let (main, sub) = (body.try_get_i64_le(), body.try_get_u32_le());
            let at = FullRevision::new(main.or(Err(TRUNCATED))?, sub.or(Err(TRUNCATED))?);
            Ok(Effect::Change(StoredChange { at, tombstone: kind == DELETION, pair: body }))
        }
        ROW | REMOVAL => {
            let table = TABLES.get(usize::from(body.try_get_u8().or(Err(TRUNCATED))?));
            let table = *table.ok_or("a row belongs to an unknown table")?;
            let key = take_with_length(&mut body)?;
            Ok(Effect::Row(TableWrite { table, key, value: (kind == ROW).then_some(body) }))
        }
        _ => Err("a record has an unknown type"),
    }
}

fn take_with_length(bytes: &mut Bytes) -> Result<Bytes, &'static str> {
    let length = bytes.try_get_u32_le().or(Err(TRUNCATED))?;
    take(bytes, length as usize)
}

fn take(bytes: &mut Bytes, length: usize) -> Result<Bytes, &'static str> {
    if length <= bytes.len() { Ok(bytes.split_to(length)) } else { Err(TRUNCATED) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(mut entries: Bytes) -> Result<usize, &'static str> {
        let mut count = 0;
        while !entries.is_empty() {
            let (_, mut effects) = take_entry(&mut entries)?;
            while !effects.is_empty() {
                take_effect(&mut effects)?;
                count += 1;
            }
        }
        Ok(count)
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn damaged_records_never_cause_a_panic(index in 0_usize..70, byte: u8, length in 1_usize..70) {
            let mut entry = Vec::new();
            put_entry(&mut entry, RestorePoint::default(), |out| {
                put_change(out, &StoredChange { at: FullRevision::new(2, 0), tombstone: false, pair: "pair".into() });
                put_row(out, &TableWrite { table: Table::Lease, key: "key".into(), value: Some("value".into()) });
                put_row(out, &TableWrite { table: Table::Alarm, key: "key".into(), value: None });
            });
            prop_assert_eq!(decode(entry.clone().into()), Ok(2));
            prop_assert_eq!(decode(entry[..length].to_vec().into()), Err(TRUNCATED));
            entry[index] = byte;
            prop_assert!(decode(entry.into()).unwrap_or(0) <= 2);
        }
    }
}
