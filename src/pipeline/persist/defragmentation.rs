//! Runs a defragmentation in short, paced steps (*slices*) between store writes, and responds to the callers that
//! requested it.

use std::time::{Duration, Instant};

use super::{DefragmentReply, MIN_COMPACTION_PAUSE, Persist};
use crate::base::ids::Revision;
use crate::storage;

/// The size of one defragmentation slice, and the pause after it.
struct Pace {
    /// Bytes of table rows that one defragmentation step copies.
    bytes: u64,
    /// The pause after a slice, as a multiple of the slice's duration.
    pause_factor: u32,
    min_pause: Duration,
}

/// Without writes, no fsync competes for the disk, so a defragmentation pauses as briefly as a compaction.
const PACE: Pace = Pace { bytes: 1 << 20, pause_factor: 0, min_pause: MIN_COMPACTION_PAUSE };
/// At this pace, a defragmentation step takes 3 to 10 ms. With longer pauses, defragmenting 1 M keys would exceed
/// etcdctl's 5 s timeout on slow cores.
const PACE_DURING_WRITES: Pace =
    Pace { bytes: 32 << 10, pause_factor: 2, min_pause: Duration::from_millis(10) };

impl Persist {
    /// Queues defragmentation requests. A caller expects every value compacted before its request to be gone
    /// afterwards. A request therefore never joins a running defragmentation, and it waits for the latest compaction to
    /// finish, unless a reader blocks that compaction.
    pub(super) fn request_defragment(&mut self, replies: Vec<DefragmentReply>) {
        self.queued_defrags.extend(replies.into_iter().map(|reply| (self.reader.compacted(), reply)));
    }

    /// Starts a defragmentation for the queued callers whose requests arrived when the compacted revision was at most
    /// `removed`. Does nothing if one is already running.
    pub(super) fn begin_defragment(&mut self, removed: Revision) {
        if self.defrag_callers.is_empty() {
            let due = self.queued_defrags.extract_if(.., |(compacted, _)| *compacted <= removed);
            self.defrag_callers.extend(due.map(|(_, reply)| reply));
        }
    }

    /// Runs one defragmentation slice if a caller is waiting for one.
    ///
    /// # Errors
    /// I/O errors, which are fatal because it is then unknown which database is active. Other errors are sent to the
    /// callers of Defragment.
    pub(super) fn step_defragment(&mut self) -> Result<(), storage::Error> {
        // If a compaction left some compacted changes in the store, a defragmentation must wait for a sweep, which
        // removes them all. That sweep may not be running yet: it cannot start while a newer compaction is visible to
        // readers but not yet written.
        let awaits_sweep = self.leftovers.is_some() && !self.is_compacting() && !self.progress.disk_full();
        let removed = if self.is_removing() || awaits_sweep {
            *self.swept_through.borrow()
        } else {
            Revision(i64::MAX)
        };
        self.begin_defragment(removed);
        self.metrics.defragment_in_flight.set(i64::from(!self.defrag_callers.is_empty()));
        if self.defrag_callers.is_empty() {
            return Ok(());
        }
        let pace = if self.has_recent_writes() { PACE_DURING_WRITES } else { PACE };
        let started = Instant::now();
        let result = match self.store.defragment(pace.bytes) {
            Ok(true) => {
                self.slice_pause = (started.elapsed() * pace.pause_factor).max(pace.min_pause);
                return Ok(());
            }
            Ok(false) => Ok(()),
            Err(io_error @ storage::Error::Io { .. }) => return Err(io_error),
            Err(error) => {
                tracing::error!(%error, "defragmentation stopped");
                Err(error.to_string())
            }
        };
        self.finish_defragment(&result);
        Ok(())
    }

    /// Ends the running defragmentation and sends `result` to its callers.
    pub(super) fn finish_defragment(&mut self, result: &Result<(), String>) {
        // Reset the metric first, so that a caller that has the result never sees it still set.
        self.metrics.defragment_in_flight.set(0);
        for caller in self.defrag_callers.drain(..) {
            // The caller may have gone away.
            drop(caller.send(result.clone()));
        }
    }
}
