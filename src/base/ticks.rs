//! Periodic timers that fire together. Wake-ups are nearly all the cost of an idle server, so its checks share them.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// Each process has its own, so that the members of one machine do not all wake at once.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The first tick comes at once. The others come at whole multiples of `period` on a clock of this process.
pub(crate) fn every(period: Duration) -> Interval {
    let (origin, now) = (*ORIGIN, Instant::now());
    let phase = u64::try_from((now - origin).as_nanos() % period.as_nanos()).unwrap_or(0);
    let mut ticks = interval_at((now - Duration::from_nanos(phase)).into(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
