//! Decides when a compaction must be a *sweep*, which removes every dropped change from the store.
//!
//! After a few scattered overwrites, nearly every block contains a dropped change, so a sweep copies the whole store. A
//! *partial* compaction leaves such changes (*leftovers*) until there are enough to justify the copy, or until they
//! must be removed for another reason.

use super::Persist;
use crate::base::ids::Revision;
use crate::state::mvcc::Compaction;

/// A sweep, which removes all compacted changes from the store, is due once the changes since the last one reach the
/// number of live keys divided by this value. That bounds both the copying per change and the obsolete versions that
/// startup must index.
const KEYS_PER_CHANGE: u64 = 4;

/// A summary of the partial compactions, which may leave compacted changes in the store, since the last compaction that
/// removed them all.
#[derive(Clone, Copy)]
pub(super) struct Leftovers {
    /// The revision of the latest partial compaction.
    through: Revision,
    /// The number of changes that the partial compactions dropped, whether or not they were removed from the store.
    changes: u64,
}

impl Persist {
    /// Allows compactions to leave some compacted changes in the store while it is below half of the quota. Those
    /// changes count as bytes in use, and must not raise a NOSPACE alarm.
    pub(crate) fn with_partial_compactions(mut self, quota_bytes: Option<u64>) -> Self {
        self.sweep_threshold_bytes = quota_bytes.map_or(u64::MAX, |bytes| bytes / 2);
        self
    }

    /// Decides whether `compaction` may leave some compacted changes in the store, or must remove them all.
    pub(super) fn plan_compaction(&mut self, compaction: &mut Compaction) {
        let (revision, previous_partial) =
            (compaction.revision(), self.leftovers.map(|leftovers| leftovers.through));
        self.is_resumed = previous_partial == Some(revision);
        compaction.plan(!self.is_resumed && !self.must_sweep(revision), previous_partial);
    }

    /// Returns the revision of the last compaction if it left compacted changes in the store that must be removed now,
    /// without waiting for the next compaction.
    pub(super) fn due_sweep(&self) -> Option<Revision> {
        self.leftovers.map(|leftovers| leftovers.through).filter(|through| self.must_sweep(*through))
    }

    fn must_sweep(&self, through: Revision) -> bool {
        let swept = *self.swept_through.borrow();
        // Estimate the number of changes since the last complete compaction from the number of revisions. A revision
        // can have many changes, but their exact number is known only after a compaction has read them.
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
