//! Parses and formats the times in command-line arguments and output. Internally, a time is a number of microseconds
//! since 1970.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime;
use jiff::tz::{Offset, TimeZone};

use crate::backup::CLOCK_TOLERANCE;
pub(super) use crate::backup::{describe_point, format_interval, format_time};

const SYNTAX_HINT: &str = "expected 2026-12-25T14:30:00Z, \"2026-12-25 14:30\", 14:30, \"yesterday 14:30\" or \
                           \"10m ago\"; the time zone can be UTC or an offset such as +01:00";
const SYSTEM_ZONE: &str = "/etc/localtime";

/// Parses an absolute or relative time into microseconds since 1970. A time without a zone is interpreted in the local
/// time zone. A time in the future is rejected, because no backup can contain it.
pub(super) fn parse(text: &str) -> Result<i64, String> {
    let (text, now) = (text.trim(), Timestamp::now());
    let upper = text.to_ascii_uppercase();
    let time = if upper.ends_with("AGO") {
        now.checked_sub(duration(text[..text.len() - "AGO".len()].trim())?)
            .ok()
            .map(Timestamp::as_microsecond)
    } else {
        let (rest, offset) = split_zone(&upper);
        let zone = offset.map_or_else(local_zone, |offset| Ok(TimeZone::fixed(offset)))?;
        parse_in_zone(rest, &zone, now)?
    };
    match time.ok_or(SYNTAX_HINT)? {
        time if time > now.as_microsecond() + CLOCK_TOLERANCE => Err(format!(
            "that time is in the future ({}); a time without a date means today, so use \"yesterday 23:50\" for the \
             previous day",
            format_time(time)
        )),
        time => Ok(time),
    }
}

/// Formats a time as RFC 3339 in UTC, for JSON output. Returns `None` if the time is out of range.
pub(super) fn format_rfc3339(time: i64) -> Option<String> {
    Timestamp::from_microsecond(time).ok().map(|time| format!("{time:.6}"))
}

/// Returns the local time zone, which is UTC on a machine that sets none. A zone that is set but unknown is an error,
/// because falling back to UTC would select a restore point from another hour.
fn local_zone() -> Result<TimeZone, String> {
    const REMEDY: &str =
        "set TZ to a name such as Europe/Berlin, or add UTC or an offset such as +01:00 to the time";
    TimeZone::try_system().or_else(|_unknown| match std::env::var_os("TZ") {
        Some(name) => Err(format!("the time zone TZ={} is unknown; {REMEDY}", name.display())),
        None if Path::new(SYSTEM_ZONE).is_symlink() || Path::new(SYSTEM_ZONE).exists() => {
            Err(format!("{SYSTEM_ZONE} is not a readable time zone; {REMEDY}"))
        }
        None => Ok(TimeZone::UTC),
    })
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    // Reject the ambiguous unit `M`: `--backup-keep` reads it as months, but users who type in capitals mean minutes.
    if text.split(|letter: char| !letter.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err("M may mean minutes or months; use min or months");
    }
    humantime::parse_duration(&text.to_ascii_lowercase()).or(Err(SYNTAX_HINT))
}

/// Splits a valid time zone off the end of an uppercase time, where it follows the time of day.
fn split_zone(text: &str) -> (&str, Option<Offset>) {
    let start = text.find(':').and_then(|colon| Some(colon + text[colon..].find([' ', '+', '-', 'Z', 'U'])?));
    let (time, zone) = text.split_at(start.unwrap_or(text.len()));
    offset(zone.trim_start()).map_or((text, None), |offset| (time, Some(offset)))
}

/// Parses `Z`, `UTC` or a numeric offset. Other zone names are rejected, because several zones share them.
fn offset(word: &str) -> Option<Offset> {
    if ["Z", "UTC"].contains(&word) {
        return Some(Offset::UTC);
    }
    ["%z", "%:::z"].iter().find_map(|format| strtime::parse(format, word).ok()?.offset())
}

/// Parses a time of day in `zone`, with or without a date. `now` supplies a missing date. Returns `None` if the text
/// has another form.
fn parse_in_zone(text: &str, zone: &TimeZone, now: Timestamp) -> Result<Option<i64>, &'static str> {
    match parse_date_time(text, zone.to_datetime(now).date()).map(|time| zone.to_ambiguous_timestamp(time)) {
        Some(time) if time.is_ambiguous() => {
            Err("this local time is ambiguous because of a clock change; add a UTC offset, such as +01:00")
        }
        time => Ok(time.and_then(|time| time.unambiguous().ok()).map(Timestamp::as_microsecond)),
    }
}

fn parse_date_time(text: &str, today: Date) -> Option<DateTime> {
    let (date, time) = match text.split_once(' ').or_else(|| text.split_once('T')) {
        Some(("YESTERDAY", time)) => (today.yesterday().ok()?, time),
        Some((date, time)) => (Date::strptime("%Y-%m-%d", date).ok()?, time),
        None => (today, text),
    };
    let time =
        ["%H:%M:%S%.f", "%H:%M"].iter().find_map(|format| Time::strptime(format, time.trim_start()).ok())?;
    Some(date.to_datetime(time))
}
