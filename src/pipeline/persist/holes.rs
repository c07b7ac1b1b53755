//! Frees the small unused ranges that a compaction has left for later. Owns the pace of that.

use std::time::{Duration, Instant};

use super::{FULL_DISK_PAUSE, Mailbox, Persist};

const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The pause while clients write, as a multiple of the time that a step took. A hole can block the disk.
const PAUSE_FACTOR: u32 = 3;

impl Persist {
    /// Runs a step if one is due. A compaction goes first, unless the disk needs the space.
    pub(super) fn step_holes(&mut self) {
        let (began, is_urgent) = (Instant::now(), self.store.is_nearly_full() || self.progress.disk_full());
        if !is_urgent && (self.is_removing() || self.next_holes.is_some_and(|due| began < due)) {
            return;
        }
        let factor = if self.has_recent_writes() && !is_urgent { PAUSE_FACTOR } else { 0 };
        let has_more = self.store.free_deferred_space();
        self.next_holes = has_more.then(|| Instant::now() + (began.elapsed() * factor).max(MIN_PAUSE));
    }

    /// Shortens a wait, so that it ends when the next step is due.
    pub(super) fn until_holes(&self, wait: Duration) -> Duration {
        let due = self.next_holes.filter(|_| !self.is_removing() && self.defragmenting.is_empty());
        due.map_or(wait, |due| wait.min(due.saturating_duration_since(Instant::now())))
    }

    /// Spends the pause before the next attempt on a full disk with freeing space.
    pub(super) fn wait_for_space(&self, mailbox: &Mailbox) {
        let end = Instant::now() + FULL_DISK_PAUSE;
        while self.store.free_deferred_space() && Instant::now() < end {
            self.progress.store_thread.begin_piece();
        }
        mailbox.pause(end.saturating_duration_since(Instant::now()));
    }
}
