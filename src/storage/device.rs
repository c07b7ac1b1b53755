//! File reads that detect corruption on the device. Bad sectors and file systems with checksums report corruption as a
//! persistent read error. The page cache can hide it until the machine reboots.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::Error;
use super::disk::io_error;
use crate::base::system;

/// How long a running member waits before it retries a failed read. A device may fail briefly, so the member stops only
/// if the failure persists.
pub(crate) const SECOND_READ_DELAY: Duration = Duration::from_secs(3);
/// Required alignment of the offset, length and buffer of a direct read.
const ALIGNMENT: usize = 4 << 10;
/// Data counts as corrupt after this many failed reads.
const MAX_FAILED_READS: u32 = 3;

/// Whether a read may use the page cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadFrom {
    Cache,
    /// Bypasses the page cache. If the file system does not support direct reads, the file's cached pages are dropped
    /// instead.
    Device,
}

/// A read-only file whose reads are retried on device errors, and can bypass the page cache.
pub(super) struct SourceFile {
    file: File,
    path: PathBuf,
}

impl SourceFile {
    pub fn open(path: &Path, from: ReadFrom) -> Result<Self, Error> {
        let file = read_with_retries(path, || File::open(path))?;
        if from == ReadFrom::Device && system::read_directly(&file).is_err() {
            drop_page_cache(path);
        }
        Ok(Self { file, path: path.to_owned() })
    }

    pub fn length(&self) -> Result<u64, Error> {
        Ok(read_with_retries(&self.path, || self.file.metadata())?.len())
    }

    pub fn read_all(&self) -> Result<Vec<u8>, Error> {
        self.read(0, usize::try_from(self.length()?).expect("addresses have 64 bits"))
    }

    /// Reads `bytes` bytes at `offset`, neither of which needs to be aligned. Returns fewer bytes only at the end of
    /// the file.
    ///
    /// # Errors
    /// See `read_with_retries`.
    pub fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        let skipped = (offset % ALIGNMENT as u64) as usize;
        let (start, wanted) = (offset - skipped as u64, skipped + bytes);
        let mut memory = vec![0_u8; wanted + 2 * ALIGNMENT];
        let aligned = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let (pages, mut filled) = (&mut memory[aligned..][..wanted.next_multiple_of(ALIGNMENT)], 0);
        while filled < wanted {
            match read_with_retries(&self.path, || self.read_at(&mut pages[filled..], start + filled as u64))?
            {
                0 => break,
                read => filled += read,
            }
        }
        memory.truncate(aligned + filled.clamp(skipped, wanted));
        memory.drain(..aligned + skipped);
        Ok(memory)
    }

    fn read_at(&self, pages: &mut [u8], offset: u64) -> io::Result<usize> {
        match self.file.read_at(pages, offset) {
            // The direct read was rejected: the device needs another alignment, or the previous read ended within a
            // page. Fall back to buffered reads.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                rustix::fs::fcntl_setfl(&self.file, OFlags::empty())?;
                self.file.read_at(pages, offset)
            }
            read => read,
        }
    }
}

/// Runs `read` on the file at `path`, and retries it after device errors.
///
/// # Errors
/// `Damaged` if the read keeps failing. Other I/O errors.
pub(super) fn read_with_retries<T>(path: &Path, mut read: impl FnMut() -> io::Result<T>) -> Result<T, Error> {
    let mut failures = 0;
    loop {
        match read() {
            Ok(done) => return Ok(done),
            Err(source) => count_failed_read(path, source, &mut failures)?,
        }
    }
}

/// Counts a failed read in `failures`, and returns `Ok` if the read should be retried.
///
/// # Errors
/// See `read_with_retries`.
pub(super) fn count_failed_read(path: &Path, source: io::Error, failures: &mut u32) -> Result<(), Error> {
    match Errno::from_io_error(&source) {
        Some(Errno::INTR) => {}
        Some(Errno::IO | Errno::BADMSG) => *failures += 1,
        Some(errno) if system::is_file_system_damage(errno) => *failures += 1,
        _ => return Err(io_error(path, source)),
    }
    if *failures < MAX_FAILED_READS {
        return Ok(());
    }
    Err(Error::Damaged {
        location: path.display().to_string(),
        detail: format!("it cannot be read: {source}"),
    })
}

/// Drops a file from the page cache, so that later reads, including those of the next startup, see what is on the
/// device.
pub(super) fn drop_page_cache(path: &Path) {
    let dropped = File::open(path).and_then(|file| system::drop_cached(&file, 0, None));
    if let Err(error) = dropped {
        tracing::debug!(%error, path = %path.display(), "cannot drop the cache of a file");
    }
}
