//! The clock for backup timestamps. It follows the wall clock and detects when that jumps. After a jump, it continues
//! from the old time and marks its readings as unreliable, until the wall clock either jumps back or has kept the new
//! time for long enough.

use std::time::Duration;

use super::micros;
use crate::backup::CLOCK_TOLERANCE;

/// After a clock jump, the new time is accepted once it has lasted for half the size of the jump, or for this many
/// microseconds if that is shorter. A brief clock error therefore leaves no wrong timestamp in the backup. After an
/// accepted backward jump, the backup's timestamps still go backwards, so a restore can detect it.
const MAX_SETTLE_MICROS: i64 = 600_000_000;

#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    /// The timestamp, in microseconds since 1970.
    pub time: i64,
    pub is_reliable: bool,
}

/// Detects wall-clock jumps by tracking the *offset*: the wall-clock time minus the uptime, which changes only when the
/// clock is set.
pub(super) struct SteadyClock {
    offset: i64,
    pending_jump: Option<PendingJump>,
}

/// A wall-clock jump whose new time has not yet lasted long enough to be accepted.
#[derive(Clone, Copy)]
struct PendingJump {
    /// The wall-clock time minus the uptime after the jump, in microseconds.
    offset: i64,
    /// The uptime at which the jump was first seen, in microseconds.
    since: i64,
}

impl SteadyClock {
    pub fn new(time_of_day: i64, uptime: Duration) -> Self {
        Self { offset: time_of_day - micros(uptime), pending_jump: None }
    }

    pub fn read(&mut self, time_of_day: i64, uptime: Duration) -> ClockReading {
        let uptime = micros(uptime);
        let offset = time_of_day - uptime;
        let jump = offset - self.offset;
        if jump.abs() > CLOCK_TOLERANCE {
            self.pending_jump.take_if(|pending| (offset - pending.offset).abs() > CLOCK_TOLERANCE);
            let pending = *self.pending_jump.get_or_insert_with(|| {
                let seconds = jump / 1_000_000;
                tracing::warn!(
                    seconds,
                    "the clock has jumped; backup timestamps are temporarily marked as uncertain"
                );
                PendingJump { offset, since: uptime }
            });
            let settle_micros = MAX_SETTLE_MICROS.min(jump.abs() / 2);
            if uptime - pending.since < settle_micros {
                return ClockReading { time: self.offset + uptime, is_reliable: false };
            }
        }
        self.offset = offset;
        self.pending_jump = None;
        ClockReading { time: time_of_day, is_reliable: true }
    }
}
