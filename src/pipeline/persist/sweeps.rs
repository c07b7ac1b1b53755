//! Decides when a compaction must remove every dropped change, which is called a sweep.
//!
//! After a few scattered overwrites, nearly every block has a dropped change, so a sweep copies the whole store. Partial
//! compactions leave these changes until there are enough to justify the copy, or until someone needs them gone.

use super::Persist;
use crate::base::ids::Revision;
use crate::state::mvcc::Compaction;

/// A sweep is due after one change for this many keys. That limits the copies per change, and the extra versions that
/// a startup must index.
const KEYS_PER_CHANGE: u64 = 4;

/// The partial compactions since the last sweep.
#[derive(Clone, Copy)]
pub(super) struct Leftovers {
    /// The revision of the last one.
    through: Revision,
    /// The changes that they dropped, including those that they removed.
    changes: u64,
}

impl Persist {
    /// Allows partial compactions below half of the quota. Leftovers count as bytes in use, and must not raise an alarm.
    pub(crate) fn with_partial_compactions(mut self, quota_bytes: Option<u64>) -> Self {
        self.sweep_threshold_bytes = quota_bytes.map_or(u64::MAX, |bytes| bytes / 2);
        self
    }

    pub(super) fn plan_compaction(&mut self, compaction: &mut Compaction) {
        let (revision, previous_partial) =
            (compaction.revision(), self.leftovers.map(|leftovers| leftovers.through));
        self.is_resumed = previous_partial == Some(revision);
        compaction.plan(!self.is_resumed && !self.must_sweep(revision), previous_partial);
    }

    /// The revision of the last compaction, if it was partial and a sweep cannot wait for the next one.
    pub(super) fn due_sweep(&self) -> Option<Revision> {
        self.leftovers.map(|leftovers| leftovers.through).filter(|through| self.must_sweep(*through))
    }

    fn must_sweep(&self, through: Revision) -> bool {
        let swept = *self.swept_through.borrow();
        // A revision can have many changes, but their number is known only after a compaction has read them.
        let changes =
            through.0.abs_diff(swept.0).max(self.leftovers.map_or(0, |leftovers| leftovers.changes));
        changes >= self.reader.live_keys() / KEYS_PER_CHANGE
            || self.reader.physical_compaction() > swept
            || !self.queued_defrags.is_empty()
            || self.store.sizes().in_use >= self.sweep_threshold_bytes
            || self.store.is_nearly_full()
    }

    pub(super) fn record_removal(&mut self, through: Revision, changes: u64, is_partial: bool) {
        let changes = changes + self.leftovers.map_or(0, |leftovers| leftovers.changes);
        self.leftovers = is_partial.then_some(Leftovers { through, changes });
        if !is_partial {
            self.swept_through.send_replace(through);
        }
    }
}
