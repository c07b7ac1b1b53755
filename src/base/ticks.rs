//! Periodic timers that are aligned to fire together. Wake-ups are nearly the whole cost of an idle server, so its
//! periodic checks share them.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// The instant to which all timers are aligned. It differs per process, so that members on one machine do not all wake
/// at once.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns a timer whose first tick is immediate. Later ticks come at whole multiples of `period` after a process-wide
/// origin, so that different timers fire together.
pub(crate) fn every(period: Duration) -> Interval {
    let (origin, now) = (*ORIGIN, Instant::now());
    let phase = u64::try_from((now - origin).as_nanos() % period.as_nanos()).unwrap_or(0);
    let mut ticks = interval_at((now - Duration::from_nanos(phase)).into(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
