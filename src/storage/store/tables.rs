//! The store's small tables: meta, lease, alarm, member and auth. Each table row is one database row.
//!
//! | table | key | value, big endian |
//! | --- | --- | --- |
//! | 0 meta | `revision`, `compact-scheduled`, `compact-finished` | i64 |
//! | | `compact-hashes` | for each compaction: revision, previous compaction, HashKV; 8 bytes each |
//! | 1 lease | id i64 | TTL, remaining TTL: i64 |
//! | 2 alarm | member u64, type i32 | empty, or `s` for a suspended alarm |
//! | 3 member | id u64 | `etcdserverpb.Member` |
//! | | `r`, id u64 of a removed member | empty |
//! | | `d` | the target version of a downgrade, as text |
//! | | `m` | etcd's cluster version while the cluster is mixed, as text |
//! | | `s` | the desired size of the cluster: u32 |
//! | 4 auth | `s` | authentication is on u8, revision u64 |
//! | | `u`, name of a user | `authpb.User` |
//! | | `r`, name of a role | `authpb.Role` |

use std::collections::HashMap;

use bytes::Bytes;

use super::super::checksum::{self, CHECKSUM_BYTES};
use super::super::row_batch::RowBatch;
use super::super::{Error, StoreBatch, Table, TableWrite, row_size};
use super::DiskStore;

/// The first byte of every table row's key, which distinguishes it from the rows of blocks and of the applied entry.
const PREFIX: u8 = b't';

pub(in crate::storage) fn key(table: Table, key: &[u8]) -> Vec<u8> {
    let number = match table {
        Table::Meta => 0,
        Table::Lease => 1,
        Table::Alarm => 2,
        Table::Member => 3,
        Table::Auth => 4,
    };
    [&[PREFIX, number], key].concat()
}

pub(super) fn add_rows(writes: &[TableWrite], rows: &mut RowBatch) {
    for write in writes {
        let key = key(write.table, &write.key);
        match &write.value {
            Some(value) => rows.put(key, checksum::seal(value)),
            None => rows.remove(key, 0),
        }
    }
}

impl DiskStore {
    /// Reads and verifies all rows of a small table, in key order.
    pub(super) fn read_table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let prefix = key(table, &[]);
        let name = || format!("{}, a row of the {table:?} table", self.directory.display());
        let mut found = Vec::new();
        self.engine.scan(&prefix, &mut |key, row| {
            let value = checksum::check(row, name)?;
            found.push((Bytes::copy_from_slice(&key[prefix.len()..]), value));
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the net bytes that a store batch's table writes add to the store's logical size (`dbSizeInUse`).
    pub(super) fn table_growth(&self, batch: &StoreBatch) -> Result<i64, Error> {
        let mut growth = 0;
        // Only the last write to each key counts. Its size is compared with that of the value before the batch.
        let mut last = HashMap::new();
        for write in &batch.tables {
            last.insert((write.table, &write.key), &write.value);
        }
        for ((table, name), value) in last {
            if let Some(before) = self.engine.get(&key(table, name))? {
                growth -= signed(row_size(name, &before[CHECKSUM_BYTES.min(before.len())..]));
            }
            if let Some(value) = value {
                growth += signed(row_size(name, value));
            }
        }
        Ok(growth)
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
