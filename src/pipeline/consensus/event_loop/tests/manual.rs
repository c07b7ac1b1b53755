//! Takes the place of `shell` for the simulation of clusters, which decides itself when a loop has its next turn.

use std::sync::LazyLock;

use bytes::Bytes;

use super::super::kept_log::{KeptLogRule, StartRead};
use super::super::*;

/// More than `apply` may have to do before the loop holds back further entries. Nobody reads these pages.
static HUGE_ENTRY: LazyLock<Bytes> = LazyLock::new(|| vec![0; 65 << 20].into());

impl Loop {
    pub(crate) fn start_manually(&mut self) -> Result<bool, Error> {
        self.start().map(|()| true)
    }

    /// Takes the events and runs one turn. Returns `false` after a clean stop.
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

    /// When the next turn is due without an event.
    pub(crate) fn next_iteration_at(&self) -> Instant {
        self.wake_at()
    }

    pub(crate) fn node(&mut self) -> &mut Node {
        &mut self.node
    }

    /// The names of the queues and counters that are not empty. An idle, healthy member has none.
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

    /// The limits of a server are far above all that a simulation writes.
    pub(crate) fn limit_kept_log(&mut self, min_bytes: u64, serves_absent_members: bool) {
        self.kept_log = KeptLogRule { min_bytes, serves_absent_members };
    }

    /// Counts the newest committed entry as a huge one, so that the loop holds back entries until it is applied.
    pub(crate) fn make_last_entry_huge(&mut self) {
        let (position, data) = (self.progress.status().committed, HUGE_ENTRY.clone());
        self.intake.committed(&[CommittedEntry { position, data, replies: Default::default() }]);
    }
}
