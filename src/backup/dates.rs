//! Formats backup timestamps, which are microseconds since 1970, for messages.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::RestorePoint;

/// Formats the time from `earlier` to `later`, rounded up to whole seconds.
pub(crate) fn format_interval(earlier: i64, later: i64) -> String {
    let seconds = later.saturating_sub(earlier).max(0).cast_unsigned().div_ceil(1_000_000);
    humantime::format_duration(std::time::Duration::from_secs(seconds)).to_string()
}

/// Formats a timestamp in the local time zone, or in UTC if that zone is unknown. The result includes its offset, and
/// can be passed to `decklog restore --time` without loss of precision.
pub(crate) fn format_time(time: i64) -> String {
    let local = Timestamp::from_microsecond(time).ok().map(|time| time.to_zoned_datetime(TimeZone::system()));
    local.map_or_else(|| time.to_string(), |time| time.strftime("%Y-%m-%d %H:%M:%S%.6f %:z").to_string())
}

pub(crate) fn describe_point(point: &RestorePoint) -> String {
    format!("revision {} at {}", point.revision, format_time(point.time))
}
