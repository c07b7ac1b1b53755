//! Runs a defragmentation in slices between the batches, and answers those who have asked for it. Owns its pace.

use std::time::{Duration, Instant};

use super::{DefragmentReply, Persist};
use crate::base::ids::Revision;
use crate::storage;

/// The size of a slice of a defragmentation, and the pause after it.
struct Pace {
    /// Bytes of rows that a slice copies.
    bytes: u64,
    /// The pause, as a multiple of the time that the slice took.
    pause_factor: u32,
}

const PACE: Pace = Pace { bytes: 1 << 20, pause_factor: 1 };
/// A slice takes 3 to 10 ms. With longer pauses, a defragmentation of 1 M keys exceeds etcdctl's timeout of 5 s on
/// slow cores.
const PACE_DURING_WRITES: Pace = Pace { bytes: 32 << 10, pause_factor: 2 };
const MIN_DEFRAGMENT_PAUSE: Duration = Duration::from_millis(10);

impl Persist {
    /// A caller expects that all values are gone afterwards which were compacted before. So it does not join a running
    /// defragmentation, and its own waits for that compaction, unless a reader blocks it.
    pub(super) fn request_defragment(&mut self, replies: Vec<DefragmentReply>) {
        self.queued_defrags.extend(replies.into_iter().map(|reply| (self.reader.compacted(), reply)));
    }

    /// Begins a defragmentation for the callers that wait for no compaction after `removed`, unless one is running.
    pub(super) fn begin_defragment(&mut self, removed: Revision) {
        if self.defrag_callers.is_empty() {
            let due = self.queued_defrags.extract_if(.., |(compacted, _)| *compacted <= removed);
            self.defrag_callers.extend(due.map(|(_, reply)| reply));
        }
    }

    /// Runs one slice of a defragmentation, if a caller waits for one.
    ///
    /// # Errors
    /// I/O errors, because it is unknown which database is active. Other errors go to the callers of Defragment.
    pub(super) fn step_defragment(&mut self) -> Result<(), storage::Error> {
        // A sweep cannot begin between the publication of a newer compaction and the write of its batch.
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
                self.slice_pause = (started.elapsed() * pace.pause_factor).max(MIN_DEFRAGMENT_PAUSE);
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

    pub(super) fn finish_defragment(&mut self, result: &Result<(), String>) {
        // Reset before the callers get the result.
        self.metrics.defragment_in_flight.set(0);
        for caller in self.defrag_callers.drain(..) {
            // The caller may have gone away.
            drop(caller.send(result.clone()));
        }
    }
}
