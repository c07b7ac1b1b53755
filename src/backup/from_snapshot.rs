//! Writes a full backup from an etcd snapshot file. A full backup must be the state at the end of a segment, but the
//! change log continues while the file is downloaded. The full backup is therefore the file plus the segments that were
//! written in the meantime. Like a restore, this reads its sources twice, and so keeps no values in memory.

use std::collections::{BTreeMap, HashMap};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use prost::Message;

use super::full_backup::PART_BYTES;
use super::object::StoredObject;
use super::records::{self, Effect};
use super::{Archive, Error, FullBackup, ObjectDefect, Segment, names};
use crate::base::ids::FullRevision;
use crate::state::auth::UserDirectory;
use crate::state::etcd_files::Restore;
use crate::state::lease::StoredLease;
use crate::storage::{StoredChange, Table, TableWrite};
use crate::wire::KeyValue;

/// A snapshot of the cluster that a change log follows.
pub(crate) struct SnapshotBase {
    pub file: Restore,
    /// A segment that ends at or before the snapshot's revision.
    pub earlier: Segment,
}

/// What `decklog backup follow` keeps of a snapshot, to notice when it needs another one.
pub(crate) struct SnapshotOutline {
    pub users: UserDirectory,
    /// The snapshot's revision, if it has no keys.
    pub empty_at: Option<i64>,
}

/// What a full backup must contain, without the values of its keys.
struct Contents {
    rows: BTreeMap<(Table, Bytes), Bytes>,
    /// The revision of the latest put to each live key, in ascending order.
    puts: Vec<FullRevision>,
}

impl Archive {
    /// Reads the outline of the snapshot from which `full_backup` was written. This reads its parts up to the first key.
    pub fn outline_of(&self, full_backup: &FullBackup) -> Result<SnapshotOutline, Error> {
        let (mut rows, mut empty_at) = (Vec::new(), Some(full_backup.header.end.revision));
        'parts: for part in 0..full_backup.header.parts {
            let name = names::part(full_backup.timeline, full_backup.number, part);
            let mut effects =
                StoredObject::<()>::parse(&name, self.target.get(&name)?)?.content(&self.keys)?;
            while !effects.is_empty() {
                match records::take_effect(&mut effects).map_err(|reason| Error::damaged(&name, reason))? {
                    Effect::Row(row) => rows.extend(auth_row(row)),
                    Effect::Change(_) => {
                        empty_at = None;
                        break 'parts;
                    }
                }
            }
        }
        let users =
            UserDirectory::of_rows(rows).map_err(|error| Error::damaged(&full_backup.name(), error))?;
        Ok(SnapshotOutline { users, empty_at })
    }
}

impl SnapshotBase {
    /// Returns the snapshot's outline, and its most recently written key with the revision of that write.
    pub fn inspect(&self) -> Result<(SnapshotOutline, Option<(Bytes, i64)>), Error> {
        let mut live = HashMap::new();
        self.file.visit_changes(&mut |change| apply_change(&mut live, change))?;
        let newest = live.into_iter().max_by_key(|(_, at)| *at).map(|(key, at)| (key.into(), at.main.0));
        let users = UserDirectory::of_rows(self.rows().filter_map(auth_row))
            .map_err(|error| Error::damaged("the snapshot", error))?;
        Ok((SnapshotOutline { users, empty_at: newest.is_none().then_some(self.file.revision().0) }, newest))
    }

    /// Returns the row changes that turn `logged`, the leases, users and roles according to the change log, into those
    /// of the snapshot.
    pub fn row_corrections(&self, logged: Vec<TableWrite>) -> Vec<TableWrite> {
        let mut wanted: BTreeMap<_, _> = self.rows().map(|row| ((row.table, row.key), row.value)).collect();
        for TableWrite { table, key, value } in logged {
            // A row that the snapshot lacks stays in the map without a value, which is a removal.
            if *wanted.entry((table, key.clone())).or_default() == value {
                wanted.remove(&(table, key));
            }
        }
        wanted.into_iter().map(|((table, key), value)| TableWrite { table, key, value }).collect()
    }

    /// Returns the snapshot's leases, users and roles. Lease checkpoints are dropped: a watch does not show later
    /// renewals, so an outdated checkpoint would make a restored lease expire early.
    fn rows(&self) -> impl Iterator<Item = TableWrite> {
        let rows =
            self.file.rows.iter().filter(|row| records::TABLES.contains(&row.table) && row.value.is_some());
        rows.map(|row| {
            let value = row.value.as_ref().filter(|_| row.table == Table::Lease);
            let lease = value.and_then(|value| StoredLease::of_row(&row.key, value));
            lease.map_or_else(|| row.clone(), |lease| StoredLease { remaining: 0, ..lease }.row())
        })
    }

    /// Writes the full backup at the end of `head`, which must be at or after the snapshot's revision.
    ///
    /// # Errors
    /// A defect if the change log does not lead from the snapshot to `head`; errors of the file and of the target.
    pub fn write(&self, archive: &Archive, head: &Segment) -> Result<FullBackup, Error> {
        if !(self.earlier.header.end.revision..=head.header.end.revision).contains(&self.file.revision().0) {
            return Err(ObjectDefect::OutOfChain.at(&head.name()));
        }
        let Contents { rows, puts } = self.contents(archive, head)?;
        archive.write_encoded(head, |on_part| {
            let mut hash = Context::new(&SHA256);
            let mut emit_part = |part: &mut Vec<u8>, min_bytes: usize| {
                if part.len() >= min_bytes {
                    hash.update(part);
                    on_part(part)?;
                    part.clear();
                }
                Ok(())
            };
            let mut part = Vec::new();
            for ((table, key), value) in rows {
                records::put_row(&mut part, &TableWrite { table, key, value: Some(value) });
                emit_part(&mut part, PART_BYTES)?;
            }
            let mut puts = puts.into_iter().peekable();
            self.visit(archive, head, &mut |effect| match effect {
                Effect::Change(change) if puts.next_if_eq(&change.at).is_some() => {
                    records::put_change(&mut part, &change);
                    emit_part(&mut part, PART_BYTES)
                }
                _ => Ok(()),
            })?;
            if let Some(at) = puts.next() {
                return Err(Error::damaged("the snapshot", format!("revision {} is out of order", at.main)));
            }
            emit_part(&mut part, 1)?;
            Ok(HEXLOWER.encode(hash.finish().as_ref()))
        })
    }

    /// Makes the first pass. Keys and rows are copied, because a slice would keep its whole page or segment in memory.
    fn contents(&self, archive: &Archive, head: &Segment) -> Result<Contents, Error> {
        let mut rows = BTreeMap::new();
        let mut live = HashMap::new();
        self.visit(archive, head, &mut |effect| {
            match effect {
                Effect::Change(change) => apply_change(&mut live, change)?,
                Effect::Row(TableWrite { table, key, value: None }) => drop(rows.remove(&(table, key))),
                Effect::Row(TableWrite { table, key, value: Some(value) }) => {
                    rows.insert((table, Bytes::copy_from_slice(&key)), Bytes::copy_from_slice(&value));
                }
            }
            Ok(())
        })?;
        let mut puts: Vec<FullRevision> = live.into_values().collect();
        puts.sort_unstable();
        Ok(Contents { rows, puts })
    }

    /// Passes the snapshot's content to `on_effect`, and then the effects of the segments up to `head`, except for the
    /// key changes that the snapshot already has.
    fn visit(
        &self,
        archive: &Archive,
        head: &Segment,
        on_effect: &mut dyn FnMut(Effect) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.rows().try_for_each(|row| on_effect(Effect::Row(row)))?;
        self.file.visit_changes(&mut |change| on_effect(Effect::Change(change)))?;
        let mut previous = self.earlier.digest.clone();
        for read in archive.read_segments(head.timeline, self.earlier.number + 1..=head.number) {
            let (segment, entries) = read?;
            if segment.header.previous != Some(previous) || segment.starts_run() {
                return Err(ObjectDefect::OutOfChain.at(&segment.name()));
            }
            for (_, mut effects) in entries {
                while !effects.is_empty() {
                    match records::take_effect(&mut effects)
                        .map_err(|reason| Error::damaged(&segment.name(), reason))?
                    {
                        Effect::Change(change) if change.at.main <= self.file.revision() => {}
                        effect => on_effect(effect)?,
                    }
                }
            }
            previous = segment.digest;
        }
        if previous == head.digest { Ok(()) } else { Err(ObjectDefect::OutOfChain.at(&head.name())) }
    }
}

/// Updates `live`, which maps each existing key to the revision of its latest put.
fn apply_change(live: &mut HashMap<Box<[u8]>, FullRevision>, change: StoredChange) -> Result<(), Error> {
    let pair = KeyValue::decode(change.pair).map_err(|error| Error::damaged("the snapshot", error))?;
    // A pair without a key is only the placeholder of a restore with `--bump-revision`.
    if change.tombstone || pair.key.is_empty() {
        live.remove(&*pair.key);
    } else {
        live.insert(Box::from(&*pair.key), change.at);
    }
    Ok(())
}

/// Returns a copy of the key and value of `row`, if it belongs to the table of users and roles.
fn auth_row(row: TableWrite) -> Option<(Bytes, Bytes)> {
    let value = row.value.filter(|_| row.table == Table::Auth)?;
    Some((Bytes::copy_from_slice(&row.key), Bytes::copy_from_slice(&value)))
}
