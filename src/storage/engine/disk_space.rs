//! Manages disk space. This module owns the *ballast*: a file without data that reserves space, and is truncated when
//! work must continue on a full disk. It also preallocates the space that sled's file needs before a write.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::super::disk::{allocate, check_free, io_error, private_file};
use super::super::{Error, btrfs};
use super::Engine;
use super::database::SEGMENT_BYTES;
use crate::base::system;

/// Full size of the ballast (the reserve file): 20 MiB for store batches, 20 MiB for compaction and for reclaiming
/// block file space, and 8 MiB to open the database.
const BALLAST_BYTES: u64 = 48 << 20;
/// If the ballast (the reserve file) is smaller than this and cannot grow, writes that would only fill the disk further
/// are rejected.
const LOW_BYTES: u64 = 36 << 20;
/// Space in the ballast (the reserve file) for opening the database, when sled completes its last segment (4 MiB) and
/// writes its page table to a new file.
pub(super) const OPENING_BYTES: u64 = 8 << 20;
/// Space in the ballast (the reserve file) that store batches must leave for compaction. If they could use it up,
/// nothing could free space again.
const COMPACTION_BYTES: u64 = 20 << 20;
/// The part of the disk space reserved for compaction that is left to the cleaner, which reclaims block file space. It
/// is enough for one cleaner step and two more sled segments.
const CLEANER_BYTES: u64 = 12 << 20;
/// Below this much free space, the disk is nearly full: store batches and compaction steps must be small enough to fit
/// into the ballast (the reserve file).
pub(super) const NEARLY_FULL_BYTES: u64 = 256 << 20;
/// Maximum growth of sled's file per byte written. The highest measured value is 3.2
/// (`tests::the_file_of_sled_stays_in_its_allocated_space`).
const PER_BYTE_PUT: u64 = 4;
/// Maximum growth of sled's file per byte removed. The highest measured value is 1.5.
const PER_BYTE_REMOVED: u64 = 2;

/// The kind of work that needs disk space, which determines how much of the ballast (the reserve file) it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BallastShare {
    /// Store batches that were accepted before the disk was found full, and store batches that free space.
    StoreBatch,
    Compaction,
    /// The new database of a defragmentation. It may not use the disk space reserved for opening the database: removing
    /// the copy would return that space, but other processes might take it first.
    Copy,
    /// Opening the live database. Everything else depends on it, so it may use the entire ballast (the reserve file).
    Opening,
}

impl BallastShare {
    /// Returns the bytes of the ballast (the reserve file) that this kind of work must leave for more important work.
    fn reserved_for_others(self) -> u64 {
        match self {
            Self::StoreBatch => OPENING_BYTES + COMPACTION_BYTES,
            Self::Compaction | Self::Copy => OPENING_BYTES,
            Self::Opening => 0,
        }
    }
}

/// A file that reserves disk space, and is truncated to free that space on a full disk.
pub(super) struct Ballast {
    path: PathBuf,
    /// Whether the file is known to have disk space allocated for its whole length. After being copied, it may be one
    /// large hole.
    is_allocated: AtomicBool,
}

impl Ballast {
    pub fn new(directory: &Path) -> Self {
        Self { path: directory.join("ballast"), is_allocated: AtomicBool::new(false) }
    }

    /// Returns the ballast file's current size in bytes.
    pub fn size(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }

    /// Grows the ballast (the reserve file) back to its full size if there is enough disk space.
    ///
    /// # Errors
    /// `Full` if the ballast was below `LOW_BYTES` and cannot grow. I/O errors.
    pub fn refill(&self) -> Result<(), Error> {
        if self.size() > 0 && !self.is_allocated.load(Ordering::Relaxed) {
            self.ensure_allocated().map_err(|source| io_error(&self.path, source))?;
        }
        self.is_allocated.store(true, Ordering::Relaxed);
        let size = self.size();
        match self.resize(size, BALLAST_BYTES) {
            Err(Error::Full { .. }) if size >= LOW_BYTES => Ok(()),
            resized => resized,
        }
    }

    /// Shrinks the ballast (the reserve file) by up to `bytes`, as far as the kind of work in `share` may use it.
    /// Returns the number of bytes released.
    ///
    /// # Errors
    /// I/O errors.
    pub fn release(&self, bytes: u64, share: BallastShare) -> Result<u64, Error> {
        let size = self.size();
        let released = bytes.min(size.saturating_sub(share.reserved_for_others()));
        if released > 0 {
            self.resize(size, size - released)?;
        }
        Ok(released)
    }

    /// Checks that enough of the ballast (the reserve file) is left to reopen the database if the next write fails.
    ///
    /// # Errors
    /// `Full` if too little is left.
    pub fn check(&self, share: BallastShare) -> Result<(), Error> {
        if self.size() < share.reserved_for_others().min(OPENING_BYTES) {
            return Err(Error::Full { path: self.path.display().to_string() });
        }
        Ok(())
    }

    /// Ensures that a ballast (reserve) file that this process did not write really occupies its space. On btrfs, the
    /// file may be a single extent or share its space with a copy, so truncating it might free nothing. There, it is
    /// emptied for the caller to refill, if there is enough space for that.
    fn ensure_allocated(&self) -> io::Result<()> {
        let file = private_file().open(&self.path)?;
        if system::is_on_btrfs(&file) && check_available(&self.path, 2 * BALLAST_BYTES).is_ok() {
            return file.set_len(0);
        }
        occupy(&file, 0, self.size())
    }

    fn resize(&self, size: u64, bytes: u64) -> Result<(), Error> {
        if size == bytes {
            return Ok(());
        }
        let resize = || -> io::Result<()> {
            let file = private_file().open(&self.path)?;
            // Allocate the space before setting the length, so that a crash in between cannot leave a file that is
            // longer than its allocated space.
            let allocated = if bytes > size { occupy(&file, size, bytes) } else { Ok(()) };
            // If the allocation failed, restoring the old length frees the part that was allocated.
            file.set_len(if allocated.is_ok() { bytes } else { size })?;
            allocated
        };
        resize().map_err(|source| io_error(&self.path, source))
    }
}

impl Engine {
    /// Returns how much free disk space and ballast (the reserve file) can be used up before too little is left to
    /// reclaim block file space, which requires copying.
    pub fn spare_bytes(&self) -> u64 {
        let stats = rustix::fs::statvfs(&self.directory).ok().filter(|stats| stats.f_blocks > 0);
        let mut free = stats.map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize));
        // Under a per-user disk quota, the file system reports free space that this process cannot use. A failure to
        // refill the ballast (the reserve file) reveals that.
        if free > BALLAST_BYTES && self.ballast.size() < LOW_BYTES && self.ballast.refill().is_err() {
            free = 0;
        }
        free.saturating_add(self.ballast.size()).saturating_sub(OPENING_BYTES + CLEANER_BYTES)
    }
}

/// Makes a file occupy disk space up to `end`, assuming that it already does up to `from`. If allocating has no effect,
/// the range is filled with random bytes, which no file system can compress.
fn occupy(file: &fs::File, from: u64, end: u64) -> io::Result<()> {
    const CHUNK_BYTES: usize = 1 << 20;
    let has_space = || file.metadata().map(|metadata| metadata.blocks() * 512 >= end);
    if !has_space()? {
        btrfs::allocate_in_chunks(file, from, end - from)?;
    }
    if has_space()? {
        return Ok(());
    }
    for offset in (from..end).step_by(CHUNK_BYTES) {
        let mut chunk = vec![0_u8; usize::try_from(end - offset).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES)];
        SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut chunk);
        file.write_all_at(&chunk, offset)?;
    }
    file.sync_data()
}

/// Runs `attempt`. Whenever it fails with `Full`, shrinks the ballast (the reserve file) and retries, until the kind of
/// work in `share` may use no more of it.
pub(super) fn with_ballast<T>(
    ballast: &Ballast,
    share: BallastShare,
    mut attempt: impl FnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        match attempt() {
            Err(Error::Full { .. }) if ballast.release(OPENING_BYTES, share)? > 0 => {}
            done => return done,
        }
    }
}

/// Returns how much sled's file may grow when `put` bytes are written and `removed` bytes are removed. Includes one
/// extra segment, because the file grows by whole segments.
pub(super) fn max_growth(put: u64, removed: u64) -> u64 {
    let bytes = put.saturating_mul(PER_BYTE_PUT).saturating_add(removed.saturating_mul(PER_BYTE_REMOVED));
    bytes.saturating_add(SEGMENT_BYTES)
}

/// Allocates space past the end of a file, so that it can grow by `bytes` even if other writers fill the disk. Space
/// that is already allocated counts. Returns the file's length, which is unchanged.
///
/// # Errors
/// `Full` and I/O errors.
pub(super) fn preallocate(path: &Path, bytes: u64) -> Result<u64, Error> {
    let preallocate = || -> io::Result<u64> {
        let file = OpenOptions::new().write(true).open(path)?;
        let length = file.metadata()?.len();
        allocate(&file, length, allocated_end(length, bytes) - length)?;
        Ok(length)
    };
    preallocate().map_err(|source| io_error(path, source))
}

/// Returns the offset up to which `preallocate` allocates space, for a file of `length` that must grow by `bytes`.
pub(super) fn allocated_end(length: u64, bytes: u64) -> u64 {
    length.next_multiple_of(SEGMENT_BYTES).saturating_add(bytes)
}

pub(super) fn is_nearly_full(directory: &Path) -> bool {
    matches!(check_available(directory, NEARLY_FULL_BYTES), Err(Error::Full { .. }))
}

/// Checks that `bytes` are free, without allocating them.
///
/// # Errors
/// `Full` and I/O errors.
pub(super) fn check_available(directory: &Path, bytes: u64) -> Result<(), Error> {
    let stats = rustix::fs::statvfs(directory).map_err(std::io::Error::from);
    stats.and_then(|stats| check_free(stats, bytes)).map_err(|source| io_error(directory, source))
}

/// Checks that `bytes` can be written now, by allocating them for a temporary file.
///
/// # Errors
/// `Full` and I/O errors.
pub(super) fn probe(directory: &Path, bytes: u64) -> Result<(), Error> {
    let path = directory.join("probe");
    let probe = || -> io::Result<()> {
        let file = private_file().truncate(true).open(&path)?;
        allocate(&file, 0, bytes)?;
        file.write_all_at(&[0; 1 << 12], 0)
    };
    let probed = probe();
    let removed = fs::remove_file(&path);
    probed.and(removed).map_err(|source| io_error(&path, source))
}
