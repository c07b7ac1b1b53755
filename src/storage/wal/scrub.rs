//! Verifies WAL segments on the device, bypassing the page cache, while another thread writes to the WAL. It takes no
//! lock and modifies nothing.

use std::path::Path;

use bytes::Bytes;

use super::record::{self, DecodedRecord, RecordPosition};
use super::recovery::{parse_number, was_flushed};
use super::segment_name;
use crate::storage::Error;
use crate::storage::device::{ReadFrom, SourceFile, drop_page_cache};
use crate::storage::disk::{Disk, RealDisk};

/// Verifies the first segment whose ID is at least `from`. Returns the `from` for the next call, or `None` after the
/// last segment.
///
/// # Errors
/// `Damaged` and I/O errors.
pub(crate) fn scrub_segment(directory: &Path, from: u64) -> Result<Option<u64>, Error> {
    let names = RealDisk::existing(directory).list()?;
    let ids = names.iter().filter_map(|name| parse_number(name, ".wal")).filter(|id| *id >= from);
    let Some(id) = ids.clone().min() else { return Ok(None) };
    let (path, is_last) = (directory.join(segment_name(id)), ids.max() == Some(id));
    match verify(&path, id, is_last) {
        // Ignore the error if the segment no longer exists, because its file may have been reused during the read.
        Err(fault) if !matches!(path.try_exists(), Ok(false)) => {
            drop_page_cache(&path);
            Err(fault)
        }
        _ => Ok((!is_last).then_some(id + 1)),
    }
}

fn verify(path: &Path, id: u64, is_last: bool) -> Result<(), Error> {
    let file = SourceFile::open(path, ReadFrom::Device)?;
    let find = || file.read_all().map(|bytes| first_damage(&bytes.into(), id, is_last));
    match find()? {
        // A read may miss a record that is being written, yet see a later one. Report corruption only if a second read
        // fails at the same offset.
        Some(offset) if find()? == Some(offset) => Err(Error::Damaged {
            location: format!("{} at byte {offset}", path.display()),
            detail: "a record changed after fsync".to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Returns the offset of the first invalid record that had already been fsynced.
fn first_damage(bytes: &Bytes, id: u64, is_last: bool) -> Option<usize> {
    let mut position = RecordPosition::head(id);
    loop {
        match record::decode(bytes, position) {
            DecodedRecord::Head { salt, next, .. } => {
                position = RecordPosition { salt, offset: next, ..position }
            }
            DecodedRecord::Batch { next, .. } | DecodedRecord::Closed { next } => position.offset = next,
            DecodedRecord::End => return None,
            DecodedRecord::Truncated => return Some(position.offset),
            DecodedRecord::NoRecord | DecodedRecord::BadPayload => {
                return (!is_last || position.offset == 0 || was_flushed(bytes, position))
                    .then_some(position.offset);
            }
        }
    }
}
