//! Defragments the database by copying its rows to a new one, which then replaces it. This is necessary because sled's
//! file hardly ever shrinks by itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::super::Error;
use super::Engine;
use super::database::{Database, LiveDatabase, make_durable, sled_error};
use super::disk_space::{self, BallastShare, with_ballast};
use super::manifest::{database_path, write_manifest};
use super::retired::RetiredDatabase;
use crate::base::yielding;

/// Bytes that each row counts towards a defragmentation step's limit, in addition to its key and value.
const ROW_OVERHEAD_BYTES: u64 = 32;
/// Rows to copy before yielding the CPU: about 0.2 ms of work.
const ROWS_PER_YIELD: usize = 64;

/// A defragmentation in progress. The new database `db` already has every row whose key is below `next`.
pub(super) struct Defragmentation {
    pub db: Database,
    number: u64,
    pub next: Vec<u8>,
}

impl Engine {
    /// Runs one defragmentation step, and returns `false` when finished. A step copies about `bytes` of rows to a new
    /// database. Once complete, the copy replaces the old database, whose space further steps free in chunks.
    ///
    /// # Errors
    /// `Full`: the caller must call `abandon_copy`. I/O errors.
    pub fn defragment(&self, bytes: u64) -> Result<bool, Error> {
        let mut writing = self.writing.lock();
        if let Some(retired) = &mut writing.retired {
            let has_more = retired.free_chunk();
            if !has_more {
                writing.retired = None;
                // Some file systems (FUSE, NFS) could not remove the old directory while its file was open, so try
                // again.
                self.remove_copies(self.live.load().number)?;
            }
            return Ok(has_more);
        }
        let live = self.live.load_full();
        let copy = match writing.defragmentation.take() {
            Some(copy) => Ok(copy),
            None => self.start_copy(&live),
        };
        match copy.and_then(|copy| self.copy_slice(&live, copy, bytes)) {
            Ok((copy, has_more)) => {
                let number = writing.defragmentation.insert(copy).number;
                if has_more {
                    return Ok(true);
                }
                write_manifest(&self.directory, number)?;
                let copy = writing.defragmentation.take().expect("the copy was just stored");
                self.live.store(Arc::new(LiveDatabase::new(copy.db, copy.number)));
                self.allocated.store(0, Ordering::Relaxed);
                writing.is_unflushed = false;
                self.enforce_checksum(&mut writing);
                let path = database_path(&self.directory, live.number);
                tracing::debug!("a defragmentation replaced the database with its copy");
                writing.retired = Some(RetiredDatabase::new(live, &path));
            }
            Err(error) => {
                self.remove_copies(live.number)?;
                return Err(error);
            }
        }
        // Readers that still use the old database are unaffected, because open files remain readable after removal.
        self.remove_copies(self.live.load().number)?;
        Ok(true)
    }

    /// Removes the partial copy of an aborted defragmentation. If left, the copy would keep its disk space and receive
    /// every batch until the next defragmentation.
    ///
    /// # Errors
    /// I/O errors.
    pub fn abandon_copy(&self) -> Result<(), Error> {
        let had_copy = self.writing.lock().defragmentation.take().is_some();
        if had_copy { self.remove_copies(self.live.load().number) } else { Ok(()) }
    }

    /// Copies about `max_bytes` of rows to the new database. Also returns whether more rows remain.
    fn copy_slice(
        &self,
        live: &LiveDatabase,
        mut copy: Defragmentation,
        max_bytes: u64,
    ) -> Result<(Defragmentation, bool), Error> {
        let (mut rows, mut bytes, mut has_more) = (Vec::new(), 0, false);
        live.read_without_retry(&self.directory, |db| {
            let to_error = |error| sled_error(&self.directory, error);
            for row in db.range(copy.next.as_slice()..) {
                if bytes >= max_bytes {
                    has_more = true;
                    break;
                }
                if rows.len().is_multiple_of(ROWS_PER_YIELD) {
                    yielding::yield_cpu();
                }
                let (key, value) = row.map_err(to_error)?;
                bytes += ROW_OVERHEAD_BYTES + (key.len() + value.len()) as u64;
                rows.push((key, value));
            }
            Ok(())
        })?;
        self.allocate_with_ballast(copy.number, disk_space::max_growth(bytes, 0), BallastShare::Copy)?;
        // Flush after each step, because sled reuses overwritten space only after a flush. With a single flush at the
        // end, the copy was measured at 2.6 times the size of its rows.
        copy.db.write(|db| {
            // Nothing relies on the defragmented copy yet, so individual inserts are enough. A batch would make sled
            // wake its seven threads twice.
            for (index, (key, value)) in rows.iter().enumerate() {
                if index % ROWS_PER_YIELD == 0 {
                    yielding::yield_cpu();
                }
                db.insert(key, value)?;
            }
            db.flush()
        })?;
        if let Some((last, _)) = rows.last() {
            copy.next = [last, &[0][..]].concat();
        }
        if !has_more {
            make_durable(&database_path(&self.directory, copy.number))?;
        }
        Ok((copy, has_more))
    }

    fn start_copy(&self, live: &LiveDatabase) -> Result<Defragmentation, Error> {
        // The copy gets the same rows, so they fit into memory only if those of the live database do.
        let (number, cache_bytes) = (live.number + 1, live.cache_bytes().unwrap_or(self.cache_bytes));
        // Remove any files left by a failed defragmentation.
        self.remove_copies(live.number)?;
        let path = database_path(&self.directory, number);
        let db = with_ballast(&self.ballast, BallastShare::Copy, || {
            Database::create_unsynced(&path, cache_bytes)
        })?;
        Ok(Defragmentation { db, number, next: Vec::new() })
    }
}
