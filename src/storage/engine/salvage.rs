//! Reads the rows of a damaged store. It opens copies of the databases, because sled writes when it opens one.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::super::disk::{io_error, make_directory};
use super::super::salvage::{ReadableBytes, RowMap, list_names};
use super::super::store::table_key;
use super::super::{Error, Table, TableWrite, checksum};
use super::database::{Database, is_unfinished};
use super::manifest::{block_files_path, database_path, generation_of_files, number_of, read_manifest};
use super::staging::generation;
use super::{AppliedRow, row_checksum};
use crate::base::ids::LogPosition;

const CACHE_BYTES: u64 = 32 << 20;
/// The beginnings of the names that each attempt leaves out. Without its settings or its page table, sled makes new ones.
const ATTEMPTS: [&[&str]; 3] = [&[], &["conf"], &["conf", "snap."]];

/// Whether the rows are exactly those of their applied entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowProof {
    #[default]
    Unproven,
    /// An earlier release has left no sum. A start would trust these rows.
    NoChecksum,
    Checksummed,
}

/// The rows of the best database in a store. There are none if no database opens.
#[derive(Default)]
pub(crate) struct SalvagedRows {
    pub applied: LogPosition,
    pub proof: RowProof,
    /// One line for each failed attempt.
    pub damage: Vec<String>,
    pub(in crate::storage) rows: RowMap,
    /// The folder of the block files.
    pub(in crate::storage) files: PathBuf,
}

impl SalvagedRows {
    /// Prefers the live database, unless it ends before entry `needed`. The copies are made in `scratch`.
    ///
    /// # Errors
    /// I/O errors in `scratch`.
    pub fn read(store: &Path, min_applied: u64, scratch: &Path) -> Result<Self, Error> {
        let (names, mut damage) = (list_names(store), Vec::new());
        let live = read_manifest(store).inspect_err(|error| damage.push(error.to_string())).ok().flatten();
        let mut numbers: Vec<_> = names.iter().filter_map(|name| number_of(name.as_ref())).collect();
        numbers.sort_unstable_by_key(|number| (Some(*number) != live, *number));
        let oldest = names.iter().filter_map(|name| generation_of_files(name.as_ref())).min();
        let files_generation = live.map(generation).or(oldest).unwrap_or_default();
        let mut best = Self { files: block_files_path(store, files_generation), ..Self::default() };
        for number in numbers {
            let original = database_path(store, number);
            for (attempt, omitted) in ATTEMPTS.iter().enumerate() {
                let copy = scratch.join(format!("db-{number}-{attempt}"));
                let is_exact = copy_database(&original, &copy, omitted, &mut damage)?;
                let mut found =
                    Self { files: block_files_path(store, generation(number)), ..Self::default() };
                match found.load(&copy, is_exact && attempt == 0 && Some(number) == live) {
                    Err(full @ Error::Full { .. }) => return Err(full),
                    Err(error) => damage.push(
                        error.to_string().replace(&*copy.to_string_lossy(), &original.to_string_lossy()),
                    ),
                    Ok(()) => {}
                }
                if found.rank(min_applied) > best.rank(min_applied) {
                    best = found;
                }
                if best.rank(min_applied).0 {
                    return Ok(Self { damage, ..best });
                }
            }
        }
        damage.dedup();
        Ok(Self { damage, ..best })
    }

    /// The rows of the small tables, without those whose checksum is wrong.
    pub fn tables(&self) -> Vec<TableWrite> {
        let mut found = Vec::new();
        for table in [Table::Meta, Table::Lease, Table::Alarm, Table::Member, Table::Auth] {
            let prefix = table_key(table, &[]);
            for (key, row) in
                self.rows.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix))
            {
                let key = Bytes::copy_from_slice(&key[prefix.len()..]);
                let value = checksum::check(row, String::new).ok();
                found.extend(value.map(|value| TableWrite { table, key, value: Some(value) }));
            }
        }
        found
    }

    /// Higher is better. The first part says that no better rows are needed.
    fn rank(&self, min_applied: u64) -> (bool, u64, usize) {
        let applied = self.applied.index.0;
        (self.proof != RowProof::Unproven && applied >= min_applied, applied, self.rows.len())
    }

    /// After an error, the rows so far stay. `is_as_at_start`: a start would open the same files.
    fn load(&mut self, copy: &Path, matches_startup: bool) -> Result<(), Error> {
        let database = Database::create_unsynced(copy, CACHE_BYTES)?;
        let mut add = |row: sled::Result<(sled::IVec, sled::IVec)>| {
            row.map(|(key, value)| drop(self.rows.insert(key.to_vec(), Bytes::copy_from_slice(&value))))
        };
        // The rows after a damaged page can be reached from the other end.
        let read = database
            .write(|db| db.iter().try_for_each(&mut add))
            .inspect_err(|_| drop(database.write(|db| db.iter().rev().try_for_each(&mut add))));
        let location = || copy.display().to_string();
        let Some(applied) = self.rows.get(AppliedRow::KEY) else {
            return read.and(Err(Error::Damaged {
                place: location(),
                detail: "it has no applied entry".to_owned(),
            }));
        };
        self.applied = AppliedRow::decode(applied)?.position;
        read?;
        self.rows.values().try_for_each(|row| checksum::check(row, location).map(drop))?;
        let computed = database.verified_checksum()?.encode();
        if self.rows.get(row_checksum::KEY).is_some_and(|stored| *stored == computed) {
            self.proof = RowProof::Checksummed;
        } else if matches_startup {
            self.proof = RowProof::NoChecksum;
        }
        Ok(())
    }
}

/// Returns whether all bytes could be read.
fn copy_database(from: &Path, to: &Path, omitted: &[&str], damage: &mut Vec<String>) -> Result<bool, Error> {
    make_directory(to).map_err(|source| io_error(to, source))?;
    let before = damage.len();
    for name in list_names(from) {
        let path = from.join(&name);
        if name == "blobs" {
            copy_database(&path, &to.join(&name), &[], damage)?;
        }
        if is_unfinished(&path) || path.is_dir() || omitted.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        match ReadableBytes::read(&path) {
            Ok(file) => {
                damage.extend(
                    (file.unreadable_until > 0).then(|| format!("{}: a page cannot be read", path.display())),
                );
                fs::write(to.join(name), file.bytes).map_err(|source| io_error(to, source))?;
            }
            Err(source) => damage.push(io_error(&path, source).to_string()),
        }
    }
    Ok(damage.len() == before)
}
