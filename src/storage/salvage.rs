//! Reads whatever is left of a corrupt WAL and store, for `decklog rescue`. Unlike startup, it continues past
//! corruption, and never opens the member's files for writing. It reports the corruption, and leaves the conclusions to
//! its caller.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;

pub(crate) use super::blocks::salvage::{LoggedValues, SalvagedBlocks, SalvagedChange};
pub(crate) use super::engine::salvage::{RowProof, SalvagedRows};
pub(crate) use super::wal::salvage::SalvagedLog;

/// The granularity at which reads from a device fail.
const PAGE_BYTES: usize = 4096;

/// Database rows by key. The values still include their leading checksums.
pub(super) type RowMap = BTreeMap<Vec<u8>, Bytes>;

/// The bytes of a file, with zeros in place of its unreadable pages.
pub(super) struct ReadableBytes {
    pub bytes: Bytes,
    /// The end offset of the last unreadable page, or 0 if the whole file was readable.
    pub unreadable_until: usize,
}

impl ReadableBytes {
    pub fn read(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
        let mut unreadable_until = 0;
        if file.read_exact_at(&mut bytes, 0).is_err() {
            for (start, page) in (0..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
                if file.read_exact_at(page, start as u64).is_err() {
                    page.fill(0);
                    unreadable_until = start + page.len();
                }
            }
        }
        Ok(Self { bytes: bytes.into(), unreadable_until })
    }
}

/// Returns the sorted file names in `directory`, ignoring errors. Callers detect a missing file by its missing
/// contents.
pub(crate) fn list_names(directory: &Path) -> Vec<String> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names
}
