//! Replaces the async `driver` in cluster simulations, which decide when each loop runs its next iteration.

use std::sync::LazyLock;

use bytes::Bytes;

use super::super::kept_log::{KeptLogRule, StartRead};
use super::super::*;

/// A payload large enough that `apply` counts as behind, which makes the loop hold back further entries. Its memory is
/// never read.
static HUGE_ENTRY: LazyLock<Bytes> = LazyLock::new(|| vec![0; 65 << 20].into());

impl Loop {
    pub(crate) fn start_manually(&mut self) -> Result<bool, Error> {
        self.start().map(|()| true)
    }

    /// Dequeues the events and runs one iteration. Returns `false` after a clean shutdown.
    pub(crate) fn iterate_manually(&mut self) -> Result<bool, Error> {
        match self.dequeued.is_empty() {
            true => self.events.take_now(&mut self.dequeued),
            false => self.take_only_messages(),
        }
        let keeps_running = self.run_iteration(self.progress.now())?;
        if !keeps_running {
            self.node.close()?;
        }
        Ok(keeps_running)
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.dequeued.is_empty() || !self.events.is_empty()
    }

    /// Returns when the next iteration is due if no event arrives.
    pub(crate) fn next_iteration_at(&self) -> Instant {
        self.wake_at()
    }

    pub(crate) fn node(&mut self) -> &mut Node {
        &mut self.node
    }

    /// Returns the names of the queues and counters that are not empty. An idle, healthy member has none.
    pub(crate) fn pending_work(&self) -> Vec<&'static str> {
        let progress = &self.progress;
        let items = [
            ("events", self.has_events()),
            ("work for apply", !self.backlog.is_empty() || self.intake.is_waiting()),
            ("callers", progress.pending_proposals() > 0),
            ("bytes of queued proposals", !progress.queued_proposals.0.is_empty()),
            ("bytes of queued messages", !progress.queued_messages.is_empty()),
            ("dropped proposals", !progress.dropped_proposals.lock().is_empty()),
            ("readers that wait for apply", progress.has_granted_readers()),
        ];
        let items = items.into_iter().chain(self.node.pending_work());
        items.filter_map(|(name, is_pending)| is_pending.then_some(name)).collect()
    }

    pub(crate) fn read_log_with(&mut self, start: StartRead) {
        self.log_reader = LogReader::new(start);
    }

    /// Overrides the WAL retention limit, because the production limit is far above what a simulation writes.
    pub(crate) fn limit_kept_log(&mut self, min_bytes: u64, serves_absent_members: bool) {
        self.kept_log = KeptLogRule { min_bytes, serves_absent_members };
    }

    /// Counts the newest committed entry as a huge one, so that the loop holds back entries until it is applied.
    pub(crate) fn make_last_entry_huge(&mut self) {
        let (position, data) = (self.progress.status().committed, HUGE_ENTRY.clone());
        self.intake.committed(&[CommittedEntry { position, data, replies: Default::default() }]);
    }
}
