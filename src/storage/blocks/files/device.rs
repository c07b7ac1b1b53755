//! Reads that pass by the page cache, which may hide damage on the device for as long as the machine runs.

use rustix::fs::{Advice, Mode, OFlags};
use rustix::io::Errno;

use super::{BlockFiles, Error, Extent};

/// Offset, length and memory of a direct read are multiples of this.
const ALIGNMENT: usize = 4 << 10;

impl BlockFiles {
    /// Like `read`. Where the file system has no direct reads, it is `read`.
    pub fn read_from_device(&self, block: Extent) -> Result<Vec<u8>, Error> {
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = match rustix::fs::open(self.path(block.file), flags, Mode::empty()) {
            Ok(file) => file,
            Err(error) => {
                tracing::debug!(%error, "cannot read a block file without the cache");
                return self.read(block);
            }
        };
        let skipped = block.start as usize % ALIGNMENT;
        let end = skipped + block.length as usize;
        let mut memory = vec![0_u8; end + 2 * ALIGNMENT];
        let aligned = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let (pages, mut failures) = (&mut memory[aligned..][..end.next_multiple_of(ALIGNMENT)], 0);
        loop {
            match rustix::io::pread(&file, &mut *pages, u64::from(block.start) - skipped as u64) {
                Ok(bytes) if bytes >= end => return Ok(pages[skipped..end].to_vec()),
                Ok(_) | Err(Errno::INVAL) => return self.read(block),
                Err(Errno::INTR) => {}
                Err(source) => self.count_failed_read(block, source, &mut failures)?,
            }
        }
    }

    /// Makes later reads of a file, also those of the next start, find what the device has.
    pub fn drop_cache(&self, number: u32) {
        if let Some(Err(error)) =
            self.file(number).map(|file| rustix::fs::fadvise(file, 0, None, Advice::DontNeed))
        {
            tracing::warn!(%error, "cannot drop the cache of a block file; the next start may miss damage");
        }
    }
}
