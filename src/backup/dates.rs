//! Formats backup timestamps, which are microseconds since 1970, for messages.

use chrono::{DateTime, Local};

use super::RestorePoint;

/// Formats the time from `earlier` to `later`, rounded up to whole seconds.
pub(crate) fn format_interval(earlier: i64, later: i64) -> String {
    let seconds = later.saturating_sub(earlier).max(0).cast_unsigned().div_ceil(1_000_000);
    humantime::format_duration(std::time::Duration::from_secs(seconds)).to_string()
}

/// Formats a timestamp in the local time zone. The result can be passed to `decklog restore --time` without loss of
/// precision.
pub(crate) fn format_time(time: i64) -> String {
    let local = DateTime::from_timestamp_micros(time).map(|time| time.with_timezone(&Local));
    local.map_or_else(|| time.to_string(), |time| time.format("%Y-%m-%d %H:%M:%S%.6f %:z").to_string())
}

pub(crate) fn describe_point(point: &RestorePoint) -> String {
    format!("revision {} at {}", point.revision, format_time(point.time))
}
