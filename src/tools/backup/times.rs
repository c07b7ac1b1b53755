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

const SYNTAX_HINT: &str = "expected 2026-12-25T14:30:00Z, \"2026-12-25 14:30\", 14:30, \"yesterday 14:30\", \"10m \
                     ago\" or @SECONDS; the time zone can be UTC or an offset such as +01:00";
/// The accepted formats for a date with a time: ISO 8601, then the output of `date` in common locales and of `date -R`.
/// The time zone is removed before these are applied.
const DATE_TIME_FORMATS: [&str; 7] = [
    "%Y-%m-%d %H:%M:%S%.f",
    "%Y-%m-%d %H:%M",
    "%a %b %e %H:%M:%S %Y",
    "%a %b %e %I:%M:%S %p %Y",
    "%a %e %b %H:%M:%S %Y",
    "%a %e %b %Y %I:%M:%S %p",
    "%a %e %b %Y %H:%M:%S",
];
/// A Unix time between 2001 and 2286 has this many digits. Numbers of other lengths are accepted only with an `@`
/// prefix.
const UNIX_TIME_DIGITS: usize = 10;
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
    } else if let Some(time) = parse_unix_time(text) {
        Some(time)
    } else {
        let (rest, offset) = split_zone(&upper);
        let zone = offset.map_or_else(local_zone, |offset| Ok(TimeZone::fixed(offset)))?;
        parse_in_zone(&rest, &zone, now)?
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
        // Many systems have a copy of every zone below `posix/`, which jiff skips.
        Some(name) => {
            let copied = name.to_str().and_then(|name| name.trim_start_matches(':').strip_prefix("posix/"));
            let zone = copied.and_then(|name| TimeZone::get(name).ok());
            zone.ok_or_else(|| format!("the time zone TZ={} is unknown; {REMEDY}", name.display()))
        }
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

fn parse_unix_time(text: &str) -> Option<i64> {
    let number = text.strip_prefix('@').unwrap_or(text);
    let (seconds, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_number = [seconds, fraction].iter().all(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let is_unix_time = !seconds.is_empty() && (text.starts_with('@') || seconds.len() == UNIX_TIME_DIGITS);
    (is_number && is_unix_time).then(|| format!("{seconds}{fraction:0<6.6}").parse().ok())?
}

/// Splits the time zone off an uppercase time string. The zone is either a separate word or a suffix of the time of
/// day.
fn split_zone(text: &str) -> (String, Option<Offset>) {
    let mut text = text.replace(", ", " ").replace(',', ".");
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        // Find the `T` that separates date and time in ISO 8601. Unlike the one in `UTC`, it follows a digit.
        let separator = text.find('T').filter(|at| text.as_bytes()[at - 1].is_ascii_digit());
        separator.into_iter().for_each(|at| text.replace_range(at..=at, " "));
    }
    let (mut words, mut zone) = (Vec::new(), None);
    for word in text.split_whitespace() {
        let is_time = word.starts_with(|first: char| first.is_ascii_digit()) && word.contains(':');
        let start = if is_time { word.find(['+', '-', 'Z', 'U', 'G']).unwrap_or(word.len()) } else { 0 };
        let found = offset(&word[start..]).filter(|_| zone.is_none());
        zone = zone.or(found);
        words.push(if found.is_some() { &word[..start] } else { word });
    }
    words.retain(|word| !word.is_empty());
    (words.join(" "), zone)
}

/// Parses `Z`, `UTC`, `GMT` or a numeric offset. Other zone names are rejected, because several zones share them.
fn offset(word: &str) -> Option<Offset> {
    if ["Z", "UTC", "GMT"].contains(&word) {
        return Some(Offset::UTC);
    }
    ["%z", "%:::z"].iter().find_map(|format| strtime::parse(format, word).ok()?.offset())
}

/// Parses a date, a time of day or both in `zone`. `now` supplies a missing date. Returns `None` if the text has none
/// of these forms.
fn parse_in_zone(text: &str, zone: &TimeZone, now: Timestamp) -> Result<Option<i64>, &'static str> {
    let full = DATE_TIME_FORMATS.iter().find_map(|format| DateTime::strptime(format, text).ok());
    let midnight = || Date::strptime("%Y-%m-%d", text).ok().map(DateTime::from);
    let recent = || {
        let today = zone.to_datetime(now).date();
        let (date, time) = match text.split_once(' ') {
            Some(("YESTERDAY", time)) => (today.yesterday().ok()?, time),
            Some(("TODAY", time)) => (today, time),
            _ => (today, text),
        };
        let time = ["%H:%M:%S%.f", "%H:%M"].iter().find_map(|format| Time::strptime(format, time).ok())?;
        Some(date.to_datetime(time))
    };
    match full.or_else(midnight).or_else(recent).map(|time| zone.to_ambiguous_timestamp(time)) {
        Some(time) if time.is_ambiguous() => {
            Err("this local time is ambiguous because of a clock change; add a UTC offset, such as +01:00")
        }
        time => Ok(time.and_then(|time| time.unambiguous().ok()).map(Timestamp::as_microsecond)),
    }
}
