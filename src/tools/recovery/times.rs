//! Times as people type and read them. Within the program, a time is a number of microseconds since 1970.

use chrono::{DateTime, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone};

use crate::archive::Moment;

const FORMS: &str = "write 2026-12-25T14:30:00Z, \"2026-12-25 14:30\", 14:30 or \"10m ago\"";
const DATE_AND_TIME: [&str; 2] = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"];

/// A time without a zone is in that of this machine.
pub(super) fn parse(text: &str) -> Result<i64, String> {
    let (text, now) = (text.trim(), Local::now());
    if let Some(past) = text.to_ascii_lowercase().strip_suffix("ago") {
        let past =
            humantime::parse_duration(past.trim()).ok().and_then(|past| TimeDelta::from_std(past).ok());
        return Ok(past.and_then(|past| now.checked_sub_signed(past)).ok_or(FORMS)?.timestamp_micros());
    }
    let text = text.to_ascii_uppercase().replace("UTC", "Z").replace(',', ".").replacen('T', " ", 1);
    let with_zone = |form: &&str| DateTime::parse_from_str(&text, &format!("{form} %#z")).ok();
    if let Some(time) = DATE_AND_TIME.iter().find_map(with_zone) {
        return Ok(time.timestamp_micros());
    }
    let full = DATE_AND_TIME.iter().find_map(|form| NaiveDateTime::parse_from_str(&text, form).ok());
    let midnight = || Some(text.parse::<NaiveDate>().ok()?.and_time(NaiveTime::MIN));
    let today = || Some(now.date_naive().and_time(text.parse().ok()?));
    match Local.from_local_datetime(&full.or_else(midnight).or_else(today).ok_or(FORMS)?) {
        MappedLocalTime::Single(time) => Ok(time.timestamp_micros()),
        _ => {
            Err("the clocks changed then, so this time is not unique; add its zone, such as +01:00"
                .to_owned())
        }
    }
}

/// In the zone of this machine. `parse` reads it back without a loss.
pub(super) fn shown(time: i64) -> String {
    let local = DateTime::from_timestamp_micros(time).map(|time| time.with_timezone(&Local));
    local.map_or_else(|| time.to_string(), |time| time.format("%Y-%m-%d %H:%M:%S%.6f %:z").to_string())
}

pub(super) fn described(moment: &Moment) -> String {
    format!("revision {} at {}", moment.revision, shown(moment.time))
}
