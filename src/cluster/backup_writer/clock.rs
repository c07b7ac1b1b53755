//! The clock of the backup. It follows the time of day, and notices when that jumps. It then continues from the old
//! time, and calls its times unsure, until the time of day returns or the new one has lasted.

use std::time::Duration;

use super::micros;
use crate::backup::CLOCK_TOLERANCE;

/// A new time of day is accepted after half the size of its jump, or after this many microseconds. So a short error
/// leaves no wrong time in the log, and a step back is still seen there as a setback.
const MAX_SETTLE_MICROS: i64 = 600_000_000;

#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    /// In microseconds since 1970.
    pub time: i64,
    pub is_reliable: bool,
}

/// An offset is the time of day minus the uptime, and changes only when the clock is set.
pub(super) struct SteadyClock {
    offset: i64,
    /// The offset after a jump, and the uptime at which it was first seen.
    jumped: Option<(i64, i64)>,
}

impl SteadyClock {
    pub fn new(time_of_day: i64, uptime: Duration) -> Self {
        Self { offset: time_of_day - micros(uptime), jumped: None }
    }

    pub fn read(&mut self, time_of_day: i64, uptime: Duration) -> ClockReading {
        let uptime = micros(uptime);
        let offset = time_of_day - uptime;
        let jump = offset - self.offset;
        if jump.abs() > CLOCK_TOLERANCE {
            self.jumped.take_if(|(seen, _)| (offset - *seen).abs() > CLOCK_TOLERANCE);
            let (_, since) = *self.jumped.get_or_insert_with(|| {
                let seconds = jump / 1_000_000;
                tracing::warn!(
                    seconds,
                    "the clock has jumped; backup timestamps are temporarily marked as uncertain"
                );
                (offset, uptime)
            });
            if uptime - since < MAX_SETTLE_MICROS.min(jump.abs() / 2) {
                return ClockReading { time: self.offset + uptime, is_reliable: false };
            }
        }
        (self.offset, self.jumped) = (offset, None);
        ClockReading { time: time_of_day, is_reliable: true }
    }
}
