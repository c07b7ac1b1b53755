//! Reads the database rows of a corrupt store for `decklog rescue`. It opens copies of the databases, because sled
//! writes to a database when opening it.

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
/// For each attempt to open a database, the name prefixes of the files that are left out of the copy. sled recreates
/// missing settings (`conf`) and page tables (`snap.`).
const ATTEMPTS: [&[&str]; 3] = [&[], &["conf"], &["conf", "snap."]];

/// How certain it is that the salvaged rows are exactly the state at their applied entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowProof {
    #[default]
    Unproven,
    /// The rows have no matching checksum because an earlier release wrote them, but a normal startup would trust them.
    NoChecksum,
    Checksummed,
}

/// The rows of the most usable database in a corrupt store. Empty if no database can be opened.
#[derive(Default)]
pub(crate) struct SalvagedRows {
    pub applied: LogPosition,
    pub proof: RowProof,
    /// One message for each error encountered while reading the databases.
    pub damage: Vec<String>,
    pub(in crate::storage) rows: RowMap,
    /// The directory of the block files that the rows reference.
    pub(in crate::storage) files: PathBuf,
}

impl SalvagedRows {
    /// Reads the best database in `store`, working on copies in `scratch`. Prefers the live database, unless its rows
    /// cannot be trusted or its applied index is below `min_applied`.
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

    /// Returns the rows of the small tables, skipping those with a wrong checksum.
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

    /// Returns a sort key for salvage attempts; higher is better. The first element is `true` if the rows are good
    /// enough to stop searching.
    fn rank(&self, min_applied: u64) -> (bool, u64, usize) {
        let applied = self.applied.index.0;
        (self.proof != RowProof::Unproven && applied >= min_applied, applied, self.rows.len())
    }

    /// Loads the rows from the database in `copy`. After an error, the rows read so far are kept. `matches_startup`
    /// says that a normal startup would open exactly these files.
    fn load(&mut self, copy: &Path, matches_startup: bool) -> Result<(), Error> {
        let database = Database::create_unsynced(copy, CACHE_BYTES)?;
        let mut add = |row: sled::Result<(sled::IVec, sled::IVec)>| {
            row.map(|(key, value)| drop(self.rows.insert(key.to_vec(), Bytes::copy_from_slice(&value))))
        };
        // If iteration stops at a corrupt page, iterate backwards to reach the rows after it.
        let read = database
            .write(|db| db.iter().try_for_each(&mut add))
            .inspect_err(|_| drop(database.write(|db| db.iter().rev().try_for_each(&mut add))));
        let location = || copy.display().to_string();
        let Some(applied) = self.rows.get(AppliedRow::KEY) else {
            return read.and(Err(Error::Damaged {
                location: location(),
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

/// Copies a database's files, except those whose names start with a prefix in `omitted`. Appends read errors to
/// `damage`, and returns whether there were none.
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
