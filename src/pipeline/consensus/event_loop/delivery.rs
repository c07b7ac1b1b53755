//! Hands committed entries to `apply`: through its queue, or in a quiet moment by running its turn on this thread.

use std::sync::atomic::Ordering;

use super::super::node::CommittedEntry;
use super::{Committed, Loop};

/// A larger entry is worth the wake-up, because the next flush can run meanwhile.
const MAX_DIRECT_BYTES: usize = 32 << 10;

/// Applies entries on the calling thread, if `apply` is idle. Returns the batch for `apply`'s queue: the same entries,
/// or an empty batch that only wakes it.
pub(crate) type DirectApply = Box<dyn FnMut(Vec<CommittedEntry>) -> Option<Vec<CommittedEntry>> + Send>;

impl Loop {
    pub(crate) fn set_direct_apply(&mut self, apply: DirectApply) {
        self.direct_apply = Some(apply);
    }

    /// Applying a lone small entry here saves waking the apply thread. Only a single voter does so: `apply` may wait
    /// for the disk, and other voters would start an election when the heartbeats stop meanwhile.
    pub(super) fn deliver_to_apply(&mut self, entries: Vec<CommittedEntry>) {
        let is_small = matches!(&entries[..], [entry] if entry.data.len() <= MAX_DIRECT_BYTES);
        let is_idle =
            is_small && self.node.is_only_voter() && self.dequeued.is_empty() && self.events.is_empty();
        let queued = match &mut self.direct_apply {
            Some(apply) if is_idle => {
                self.progress.applies_directly.store(true, Ordering::Relaxed);
                let queued = apply(entries);
                self.progress.applies_directly.store(false, Ordering::Relaxed);
                queued
            }
            _ => Some(entries),
        };
        self.backlog.extend(queued.map(Committed::Entries));
    }

    pub(super) fn pass_to_apply(&mut self) {
        while self.committed.has_room()
            && let Some(batch) = self.backlog.pop_front()
        {
            // This fails only when apply has ended. Apply has logged the reason, and the process is stopping.
            if self.committed.try_send(batch).is_err() {
                break;
            }
        }
    }
}
