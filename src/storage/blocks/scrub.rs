//! Verifies blocks and large key-value pairs on the device, bypassing the page cache. Only the writer thread may scrub,
//! because no block may move during the check. This module owns no state.

use std::time::Instant;

use super::super::device::SECOND_READ_DELAY;
use super::super::{Error, checksum, locate_damage};
use super::Blocks;
use super::block::Block;
use super::files::Extent;
use super::rows::BlockLocation;
use crate::base::ids::{FullRevision, Revision};

impl Blocks {
    /// If `fault` is corruption, creates the marker file that makes the next startup verify all values, and schedules a
    /// retry of the read in `check_reads`. Any thread may call this method.
    #[cold]
    pub(super) fn record_failed_read(&self, at: FullRevision, fault: &Error) {
        if matches!(fault, Error::Damaged { .. }) {
            self.files.mark_if_corrupt(fault);
            self.failed_read.lock().get_or_insert((at, Instant::now()));
        }
    }

    /// Retries a read that failed with corruption at least three seconds ago, and returns `Damaged` if it fails that
    /// way again.
    pub fn check_reads(&self) -> Result<(), Error> {
        let due = self.failed_read.lock().take_if(|(_, since)| since.elapsed() >= SECOND_READ_DELAY);
        let Some((at, _)) = due else { return Ok(()) };
        match self.read(at) {
            Err(damage @ Error::Damaged { .. }) => return Err(damage),
            Err(error) => tracing::warn!(%error, "cannot repeat a failed read of the store"),
            Ok(_) => tracing::warn!(revision = at.main.0, "a store read failed transiently; check the disk"),
        }
        Ok(())
    }

    /// Verifies about `max_bytes` of changes on the device, starting at `from`. See `Store::scrub`.
    pub fn scrub(&self, from: FullRevision, max_bytes: u64) -> Result<Option<FullRevision>, Error> {
        let mut bytes = 0;
        for (first, location) in self.blocks_between(from, FullRevision::start_of(Revision(i64::MAX))) {
            let block = match location {
                BlockLocation::File(extent, _) => {
                    Some(self.check_on_device(extent, |read| Block::decode_owned(first, read))?)
                }
                BlockLocation::Row => self.load((first, location), |_| true)?,
            };
            let Some(block) = block else { continue };
            for entry in block.entries().filter(|entry| entry.at >= from) {
                if let Some(extent) = entry.extent() {
                    let name =
                        || format!("the key-value pair at revision {}.{}", entry.at.main, entry.at.sub);
                    self.check_on_device(extent, |read| checksum::check_owned(read.into(), name))?;
                }
                bytes += entry.extent().map_or(entry.fill() as u64, |extent| extent.length.into());
                if bytes >= max_bytes {
                    return Ok(Some(entry.at.successor()));
                }
            }
        }
        Ok(None)
    }

    fn check_on_device<T>(
        &self,
        extent: Extent,
        check: impl FnOnce(Vec<u8>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let read = self.files.read_from_device(extent);
        let checked = read.and_then(|read| locate_damage(&self.directory, check(read)));
        if let Err(damage @ Error::Damaged { .. }) = &checked {
            // The process is about to exit. Make sure that the next startup finds the corruption too, so that it
            // replaces the store.
            self.files.drop_cache(extent.file);
            self.files.mark_if_corrupt(damage);
        }
        checked
    }
}
