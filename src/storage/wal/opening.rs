//! Opens the WAL in two steps. The first step only reads. The second, `repair`, cleans up after the previous process.

use std::collections::VecDeque;
use std::sync::Arc;

use super::recovery::{self, LogTail};
use super::{Disk, Error, Owner, Wal, WalContent, WalOptions, segment_name};
use crate::base::clock::Clock;

/// Number of zero bytes per write call when stale data is cleared.
const ZERO_BYTES: usize = 1 << 20;

impl Wal {
    /// Opens and repairs the WAL in a directory. If the directory is empty, creates an empty WAL for `owner`.
    ///
    /// # Errors
    /// `ForeignLog` if any segment has another owner. `Damaged` for any corruption except a torn last write. I/O
    /// errors.
    pub fn open(disk: Arc<dyn Disk>, owner: Owner, options: WalOptions) -> Result<(Self, WalContent), Error> {
        let (mut wal, content) = Self::open_unchanged(disk, owner, options)?;
        wal.repair()?;
        Ok((wal, content))
    }

    /// Opens the WAL without modifying existing files until `repair`, for a caller that may still reject it.
    pub(crate) fn open_unchanged(
        disk: Arc<dyn Disk>,
        owner: Owner,
        options: WalOptions,
    ) -> Result<(Self, WalContent), Error> {
        // An earlier process may have exited before the last segment's directory entry was durable.
        disk.sync_directory()?;
        let recovered = recovery::recover(&*disk, owner)?;
        if recovered.content.begins_after.is_some() && recovered.content.entries.is_empty() {
            // The WAL ends with a marker saying that the log continues after a received snapshot. The caller may switch
            // to that snapshot because of it, so the marker must survive a power failure.
            disk.sync(&segment_name(recovered.last_snapshot_segment))?;
        }
        let mut wal = Self {
            disk,
            clock: Clock::default(),
            owner,
            options,
            segments: recovered.segments,
            kept: VecDeque::new(),
            readable_from: recovered.last_snapshot_segment,
            next_spare: recovered.next_spare,
            spares: recovered.spares,
            preparing: None,
            hard_state: recovered.content.hard_state,
            offset: recovered.offset,
            flushed: recovered.offset,
            reserved: 0,
            last_shortage: None,
            last_page: Vec::new(),
            bytes_written: 0,
            failed: false,
            pending_repair: Some(recovered.tail),
        };
        if wal.segments.is_empty() {
            wal.repair()?;
        }
        Ok((wal, recovered.content))
    }

    /// Makes the recovered records durable, and prepares the files for new records. The first write calls this
    /// automatically.
    ///
    /// # Errors
    /// I/O errors. After an error, the WAL rejects all further calls.
    #[cold]
    pub(crate) fn repair(&mut self) -> Result<(), Error> {
        let Some(tail) = self.pending_repair.take() else { return Ok(()) };
        let repaired = self.repair_files(&tail);
        self.fail_on(repaired)
    }

    fn repair_files(&mut self, tail: &LogTail) -> Result<(), Error> {
        self.remove_leftover_spares()?;
        self.find_kept()?;
        if self.segments.is_empty() {
            self.start_segment(1, 0)?;
        }
        self.allocate_holes();
        self.repair_tail(tail)?;
        if self.spares.is_empty()
            && let Err(error) = self.create_reserve()
        {
            // On a full disk, continue without the spare segment that serves as a reserve.
            let Error::Full { .. } = error else { return Err(error) };
            tracing::warn!(%error, "the WAL has no spare segment");
        }
        Ok(())
    }

    fn repair_tail(&mut self, LogTail { unconfirmed, stale_bytes }: &LogTail) -> Result<(), Error> {
        let name = segment_name(self.current().id);
        if !unconfirmed.is_empty() {
            self.overwrite(&name, self.offset - unconfirmed.len(), unconfirmed)?;
            self.disk.sync(&name)?;
        }
        if *stale_bytes > 0 {
            for done in (0..*stale_bytes).step_by(ZERO_BYTES) {
                self.overwrite(&name, self.offset + done, &vec![0; ZERO_BYTES.min(stale_bytes - done)])?;
            }
            self.disk.sync(&name)?;
        }
        Ok(())
    }
}
