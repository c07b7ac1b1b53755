//! Detects stalls of the event loop. An fsync on a stalled disk blocks raft, and meanwhile the status must not claim
//! that this member is the leader or knows the leader.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::base::clock::Clock;

/// Measures how long the current iteration of the consensus loop has been running. The loop writes it, and all threads
/// read it.
#[derive(Debug)]
pub struct StallDetector {
    clock: Clock,
    created: Instant,
    /// The start of the current iteration, as encoded by `Self::milliseconds`, or 0 between iterations.
    started: AtomicU64,
    /// The duration in milliseconds above which an iteration is a stall, or 0 if detection is disabled.
    threshold: AtomicU64,
}

impl Default for StallDetector {
    fn default() -> Self {
        Self::new(Clock::default())
    }
}

impl StallDetector {
    pub(super) fn new(clock: Clock) -> Self {
        Self { created: clock.now(), clock, started: AtomicU64::new(0), threshold: AtomicU64::new(0) }
    }

    pub(super) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Sets the duration above which an iteration is a stall. `None` disables detection, which suits a sole voter,
    /// because no other member could become leader.
    pub(super) fn set_threshold(&self, threshold: Option<Duration>) {
        let threshold =
            threshold.map_or(0, |threshold| u64::try_from(threshold.as_millis()).unwrap_or(u64::MAX));
        self.threshold.store(threshold, Ordering::Relaxed);
    }

    /// Records the start of a loop iteration.
    pub(super) fn start(&self, now: Instant) {
        self.started.store(self.milliseconds(now), Ordering::Release);
    }

    /// Ends the iteration. Returns its length if it was a stall.
    pub(super) fn end(&self) -> Option<Duration> {
        let stalled = self.stalled_for();
        self.started.store(0, Ordering::Release);
        stalled
    }

    /// Returns how long the current iteration has been running, even if stall detection is disabled.
    pub(super) fn busy_for(&self) -> Duration {
        match self.started.load(Ordering::Acquire) {
            0 => Duration::ZERO,
            started => Duration::from_millis(self.milliseconds(self.clock.now()).saturating_sub(started)),
        }
    }

    /// Returns how long the current iteration has been running, if that exceeds the stall threshold.
    pub fn stalled_for(&self) -> Option<Duration> {
        let threshold = Some(self.threshold.load(Ordering::Relaxed)).filter(|threshold| *threshold > 0)?;
        Some(self.busy_for()).filter(|took| *took > Duration::from_millis(threshold))
    }

    /// Encodes a time as the milliseconds since this detector was created, plus 1, so that the result is never 0.
    fn milliseconds(&self, time: Instant) -> u64 {
        u64::try_from((time - self.created).as_millis()).unwrap_or(u64::MAX - 1) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterations_above_the_threshold_are_stalls() {
        let clock = Clock::manual();
        let stall_detector = StallDetector::new(clock.clone());
        stall_detector.set_threshold(Some(Duration::from_millis(5)));
        clock.advance(Duration::from_secs(1));
        assert_eq!(stall_detector.stalled_for(), None);
        stall_detector.start(clock.now());
        clock.advance(Duration::from_millis(5));
        assert_eq!(stall_detector.stalled_for(), None);
        clock.advance(Duration::from_millis(1));
        assert_eq!(stall_detector.end(), Some(Duration::from_millis(6)));
        assert_eq!((stall_detector.stalled_for(), stall_detector.end()), (None, None));
    }
}
