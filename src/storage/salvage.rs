//! Reads all that is left of a damaged log and store, for `decklog rescue`. Unlike a start, it continues after damage,
//! and opens no file of the member for writing. It reports the damage, and leaves the conclusions to its caller.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;

pub(crate) use super::blocks::salvage::{LoggedValues, SalvagedBlocks, SalvagedChange};
pub(crate) use super::engine::salvage::{RowProof, SalvagedRows};
pub(crate) use super::wal::salvage::SalvagedLog;

/// A device fails for whole pages.
const PAGE_BYTES: usize = 4096;

/// The rows of a database by their keys. Their values still have their checksums.
pub(super) type RowMap = BTreeMap<Vec<u8>, Bytes>;

/// The bytes of a file, with zeros in place of its unreadable pages.
pub(super) struct ReadableBytes {
    pub bytes: Bytes,
    /// The end of the last unreadable page, or 0.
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

/// The sorted names in a folder, as far as it can be listed. Callers notice a missing file by its missing contents.
pub(crate) fn list_names(directory: &Path) -> Vec<String> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names
}
