//! Parses and formats the times in command-line arguments and output. Internally, a time is a number of microseconds
//! since 1970.

use chrono::{
    DateTime, Days, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat,
    TimeDelta, TimeZone,
};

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

/// Parses an absolute or relative time into microseconds since 1970. A time without a zone is interpreted in the local
/// time zone.
pub(super) fn parse(text: &str) -> Result<i64, String> {
    let (text, now) = (text.trim(), Local::now());
    let upper = text.to_ascii_uppercase();
    let time = if upper.ends_with("AGO") {
        now.checked_sub_signed(duration(text[..text.len() - "AGO".len()].trim())?)
            .map(|time| time.timestamp_micros())
    } else if let Some(time) = parse_unix_time(text) {
        Some(time)
    } else {
        let (rest, zone) = split_zone(&upper);
        match zone {
            Some(zone) => parse_in_zone(&rest, &now.with_timezone(&zone))?,
            None => parse_in_zone(&rest, &now)?,
        }
    };
    time.ok_or_else(|| SYNTAX_HINT.to_owned())
}

/// Formats a time as RFC 3339 in UTC, for JSON output. Returns `None` if the time is out of range.
pub(super) fn format_rfc3339(time: i64) -> Option<String> {
    DateTime::from_timestamp_micros(time).map(|time| time.to_rfc3339_opts(SecondsFormat::Micros, true))
}

fn duration(text: &str) -> Result<TimeDelta, &'static str> {
    // Reject the ambiguous unit `M`: `--backup-keep` reads it as months, but users who type in capitals mean minutes.
    if text.split(|letter: char| !letter.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err("M may mean minutes or months; use min or months");
    }
    let duration = humantime::parse_duration(&text.to_ascii_lowercase()).ok();
    duration.and_then(|duration| TimeDelta::from_std(duration).ok()).ok_or(SYNTAX_HINT)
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
fn split_zone(text: &str) -> (String, Option<FixedOffset>) {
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
fn offset(word: &str) -> Option<FixedOffset> {
    if ["Z", "UTC", "GMT"].contains(&word) {
        return FixedOffset::east_opt(0);
    }
    let time = DateTime::parse_from_str(&format!("2000-01-01 00:00 {word}"), "%Y-%m-%d %H:%M %#z");
    time.ok().map(|time| *time.offset())
}

/// Parses a date, a time of day or both in the time zone of `now`, which also supplies a missing date. Returns `None`
/// if the text has none of these forms.
fn parse_in_zone<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<Option<i64>, &'static str> {
    let full = DATE_TIME_FORMATS.iter().find_map(|format| NaiveDateTime::parse_from_str(text, format).ok());
    let midnight = || Some(text.parse::<NaiveDate>().ok()?.and_time(NaiveTime::MIN));
    let recent = || {
        let (days, time) = match text.split_once(' ') {
            Some(("YESTERDAY", time)) => (1, time),
            Some(("TODAY", time)) => (0, time),
            _ => (0, text),
        };
        Some(now.date_naive().checked_sub_days(Days::new(days))?.and_time(time.parse().ok()?))
    };
    match full.or_else(midnight).or_else(recent).map(|time| now.timezone().from_local_datetime(&time)) {
        None => Ok(None),
        Some(MappedLocalTime::Single(time)) => Ok(Some(time.timestamp_micros())),
        Some(_) => {
            Err("this local time is ambiguous because of a clock change; add a UTC offset, such as +01:00")
        }
    }
}
