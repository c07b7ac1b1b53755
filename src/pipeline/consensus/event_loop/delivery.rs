//! Delivers committed entries to `apply`: normally through its queue, or, on an idle sole voter, by applying them on
//! the consensus thread.

use std::sync::atomic::Ordering;

use super::super::node::CommittedEntry;
use super::{Committed, Loop};

/// The largest entry that is applied on the consensus thread. A larger one is worth waking the apply thread for,
/// because the next fsync can run in parallel.
const MAX_DIRECT_BYTES: usize = 32 << 10;

/// Applies entries on the calling thread if the apply thread is idle. Returns the batch, if any, that must still be
/// queued for `apply`: the unapplied entries, or an empty batch that only wakes the thread.
pub(crate) type DirectApply = Box<dyn FnMut(Vec<CommittedEntry>) -> Option<Vec<CommittedEntry>> + Send>;

impl Loop {
    pub(crate) fn set_direct_apply(&mut self, apply: DirectApply) {
        self.direct_apply = Some(apply);
    }

    /// Queues committed entries for `apply`, or applies a single small entry on this thread to save a wakeup. Only a
    /// sole voter applies directly: `apply` may block on the disk, and other voters would start an election when the
    /// heartbeats stop.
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
        while self.committed.has_capacity()
            && let Some(batch) = self.backlog.pop_front()
        {
            // The send fails only if `apply` has exited. It has then logged the reason, and the process is shutting
            // down.
            if self.committed.try_send(batch).is_err() {
                break;
            }
        }
    }
}
