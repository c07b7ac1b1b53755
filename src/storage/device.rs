//! Reads that reveal damage on a device. Bad sectors, and file systems with checksums, report it as an error that
//! repeats. The page cache may hide it for as long as the machine runs.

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

/// A device may fail for a moment. So a running member stops only for damage that is still there after this time.
pub(crate) const SECOND_READ_DELAY: Duration = Duration::from_secs(3);
/// Offset, length and memory of a direct read are multiples of this.
const ALIGNMENT: usize = 4 << 10;
/// Data counts as damaged when this many reads of it have failed.
const MAX_FAILED_READS: u32 = 3;

/// Where a read gets its bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadFrom {
    Cache,
    /// Where the file system has no direct reads, the cache of the file is dropped instead.
    Device,
}

/// A file that is open for reading.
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

    /// Returns fewer bytes only at the end of the file.
    ///
    /// # Errors
    /// See `read_or_damage`.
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
            // The device needs another alignment, or the previous read has ended within a page.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                rustix::fs::fcntl_setfl(&self.file, OFlags::empty())?;
                self.file.read_at(pages, offset)
            }
            read => read,
        }
    }
}

/// Repeats a read of the file at `path` that the device fails.
///
/// # Errors
/// `Damaged` if it keeps failing. Other I/O errors.
pub(super) fn read_with_retries<T>(path: &Path, mut read: impl FnMut() -> io::Result<T>) -> Result<T, Error> {
    let mut failures = 0;
    loop {
        match read() {
            Ok(done) => return Ok(done),
            Err(source) => count_failed_read(path, source, &mut failures)?,
        }
    }
}

/// Returns `Ok` if the read should be repeated.
///
/// # Errors
/// See `read_or_damage`.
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
    Err(Error::Damaged { place: path.display().to_string(), detail: format!("it cannot be read: {source}") })
}

/// Makes later reads of a file, also those of the next start, find what the device has.
pub(super) fn drop_page_cache(path: &Path) {
    let dropped = File::open(path).and_then(|file| system::drop_cached(&file, 0, None));
    if let Err(error) = dropped {
        tracing::debug!(%error, path = %path.display(), "cannot drop the cache of a file");
    }
}
