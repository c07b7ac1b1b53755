//! Detects stalls of the event loop. A flush to a stalled disk blocks raft. Meanwhile the status must not report that
//! this member leads or knows the leader.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The zero of the clock: the time of its first use.
static CLOCK_START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Measures the iterations of the loop. The loop writes it, and all threads read it.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// The start of the present iteration, in milliseconds of the clock plus one. 0 between iterations.
    began: AtomicU64,
    /// A longer iteration is a stall. In milliseconds. 0: none is.
    threshold: AtomicU64,
}

fn now() -> u64 {
    u64::try_from(CLOCK_START.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
}

impl StallDetector {
    /// A longer iteration is a stall. `None` for a single voter: no other member could lead.
    pub(super) fn set_threshold(&self, threshold: Option<Duration>) {
        let threshold =
            threshold.map_or(0, |threshold| u64::try_from(threshold.as_millis()).unwrap_or(u64::MAX));
        self.threshold.store(threshold, Ordering::Relaxed);
    }

    /// Begins an iteration.
    pub(super) fn begin(&self) {
        self.began.store(now(), Ordering::Release);
    }

    /// Ends the iteration. Returns its length if it was a stall.
    pub(super) fn end(&self) -> Option<Duration> {
        let stalled = self.stalled_for();
        self.began.store(0, Ordering::Release);
        stalled
    }

    /// The length of the present iteration so far, also for a single voter.
    pub(super) fn busy_for(&self) -> Duration {
        match self.began.load(Ordering::Acquire) {
            0 => Duration::ZERO,
            began => Duration::from_millis(now().saturating_sub(began)),
        }
    }

    /// The length of the present iteration so far, if it is a stall.
    pub fn stalled_for(&self) -> Option<Duration> {
        let (began, threshold) = (self.began.load(Ordering::Acquire), self.threshold.load(Ordering::Relaxed));
        if began == 0 || threshold == 0 {
            return None;
        }
        let took = now().saturating_sub(began);
        (took > threshold).then(|| Duration::from_millis(took))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterations_above_the_threshold_are_stalls() {
        let stall_detector = StallDetector::default();
        assert_eq!(stall_detector.stalled_for(), None);
        stall_detector.begin();
        stall_detector.set_threshold(Some(Duration::from_secs(600)));
        assert_eq!(stall_detector.stalled_for(), None);
        stall_detector.set_threshold(Some(Duration::from_millis(5)));
        while stall_detector.stalled_for().is_none() {
            std::hint::spin_loop();
        }
        assert!(stall_detector.end() > Some(Duration::from_millis(5)));
        assert_eq!((stall_detector.stalled_for(), stall_detector.end()), (None, None));
    }
}
