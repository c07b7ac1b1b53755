//! Manages *staged* databases. A snapshot from another member is written to a new, staged database while the live one
//! stays in use. Once the WAL has recorded the snapshot, the staged database replaces the live one. This module assigns
//! the numbers of staged databases.

use std::fs;
use std::path::Path;

use super::super::Error;
use super::super::disk::io_error;
use super::database::{LiveDatabase, open_existing};
use super::manifest::{
    block_files_path, database_path, number_of, read_manifest, remove_obsolete, write_manifest,
};
use super::{Engine, create_database};

/// Database numbers are divided into *generations* of this size. The databases of one generation are copies of each
/// other, made by startups and defragmentations. A received snapshot starts the next generation, so that it is never
/// mistaken for a copy.
const GENERATION_SIZE: u64 = 1 << 32;

pub(super) fn generation(number: u64) -> u64 {
    number / GENERATION_SIZE
}

impl Engine {
    /// Creates an empty staged database, into which a received snapshot can be written. Any earlier staged one is
    /// removed first.
    pub fn create_staged(directory: &Path, cache_bytes: u64) -> Result<Self, Error> {
        let current = live_number(directory)?;
        remove_staged(directory, current)?;
        let Some(number) =
            (generation(current) + 1).checked_mul(GENERATION_SIZE).filter(|next| *next < u64::MAX)
        else {
            return Err(damaged(directory, "there is no unused number for a database".to_owned()));
        };
        let (live, checksum) = create_database(directory, number)?;
        Ok(Self::from_parts(directory, live, checksum, cache_bytes))
    }

    /// Opens the staged database (a received snapshot that has not replaced the live database yet), if there is one.
    pub fn open_staged(directory: &Path, cache_bytes: u64) -> Result<Option<Self>, Error> {
        let current = live_number(directory)?;
        let Some(number) = staged_numbers(directory, current)?.pop() else {
            return Ok(None);
        };
        let (database, checksum) = open_existing(&database_path(directory, number), cache_bytes)?;
        Ok(Some(Self::from_parts(directory, LiveDatabase::new(database, number), checksum, cache_bytes)))
    }

    /// Removes the staged database (a received snapshot that is not live yet) of a directory, if there is one.
    pub fn remove_staged(directory: &Path) -> Result<(), Error> {
        remove_staged(directory, live_number(directory)?)
    }

    /// Makes this database the live one, and removes the one that it replaces. Does nothing if it is already live.
    pub fn activate(&self) -> Result<(), Error> {
        let number = self.live.load().number;
        if live_number(&self.directory)? == number {
            return Ok(());
        }
        self.mark_live();
        write_manifest(&self.directory, number)?;
        if let Err(error) = remove_obsolete(&self.directory, number) {
            tracing::warn!(%error, "files of the replaced store remain until the next start");
        }
        Ok(())
    }

    /// Removes this database, unless it is the live one.
    pub fn discard(&self) {
        let number = self.live.load().number;
        let removed = live_number(&self.directory)
            .and_then(|live| if live == number { Ok(()) } else { remove_database(&self.directory, number) });
        if let Err(error) = removed {
            tracing::warn!(%error, "files of a discarded snapshot remain until the next start");
        }
    }
}

fn live_number(directory: &Path) -> Result<u64, Error> {
    read_manifest(directory)?.ok_or_else(|| damaged(directory, "it has no live database".to_owned()))
}

/// Returns the numbers of the staged databases (received snapshots that are not live yet) in ascending order. Each
/// snapshot starts a new range of numbers, called a generation, so these are the databases whose generation is later
/// than that of the live database, `current`.
fn staged_numbers(directory: &Path, current: u64) -> Result<Vec<u64>, Error> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(|source| io_error(directory, source))? {
        let path = entry.map_err(|source| io_error(directory, source))?.path();
        numbers.extend(number_of(&path).filter(|number| generation(*number) > generation(current)));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn remove_staged(directory: &Path, current: u64) -> Result<(), Error> {
    for number in staged_numbers(directory, current)? {
        remove_database(directory, number)?;
    }
    Ok(())
}

/// Removes a staged database and its block files, which no other database shares.
fn remove_database(directory: &Path, number: u64) -> Result<(), Error> {
    let files = block_files_path(directory, generation(number));
    if files.exists() {
        remove(&files)?;
    }
    remove(&database_path(directory, number))
}

fn remove(path: &Path) -> Result<(), Error> {
    fs::remove_dir_all(path).map_err(|source| io_error(path, source))
}

fn damaged(directory: &Path, detail: String) -> Error {
    Error::Damaged { location: directory.display().to_string(), detail }
}
