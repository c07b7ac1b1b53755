//! Parses durations in Go's format, such as `1h30m`, `10ms` or `1.5h`.

use std::time::Duration;

/// Go's maximum duration, about 292 years. Adding it to a clock reading does not overflow.
const MAX_DURATION: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// Parses a duration in Go's format. Returns `None` for a text that Go rejects, and for negative durations.
pub fn parse(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest.is_empty() {
        return None;
    }
    let mut total = 0_u128;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number = &rest[..digits];
        rest = &rest[digits..];
        let unit_end = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        let unit = match &rest[..unit_end] {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60 * 1_000_000_000,
            "h" => 3600 * 1_000_000_000,
            _ => return None,
        };
        total = total.checked_add(nanoseconds(number, unit)?)?;
        rest = &rest[unit_end..];
    }
    u64::try_from(total).ok().map(Duration::from_nanos).filter(|time| *time <= MAX_DURATION)
}

/// Parses a duration for Decklog's own commands. It accepts Go's format, units such as days and weeks, or a number of
/// seconds.
pub(crate) fn parse_command_time(text: &str) -> Result<Duration, &'static str> {
    let time = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_has_unit) => parse(text).or_else(|| with_other_units(text)),
    };
    time.filter(|time| *time <= MAX_DURATION)
        .ok_or("use a number of seconds, or a duration such as 500ms, 90s or 10m")
}

/// Returns a suffix for an error message that converts a duration such as `7d` to Go's units, or an empty string.
/// etcd's flags accept only Go's units, so that the same settings also work with etcd.
pub(super) fn suggestion(text: &str) -> String {
    match with_other_units(text).filter(|time| time.subsec_nanos() == 0).map(|time| time.as_secs()) {
        Some(seconds) if seconds.is_multiple_of(3600) => format!("; {text} is {}h", seconds / 3600),
        Some(seconds) => format!("; {text} is {seconds}s"),
        None => String::new(),
    }
}

fn with_other_units(text: &str) -> Option<Duration> {
    // `humantime` reads `M` as months, but users mean minutes, so that unit is rejected.
    humantime::parse_duration(text).ok().filter(|time| *time <= MAX_DURATION && !text.contains('M'))
}

/// Converts a decimal `number` of units to nanoseconds, rounding down. `unit` is the length of one unit in nanoseconds.
fn nanoseconds(number: &str, unit: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let digits =
        |text: &str| if text.is_empty() { Some(0) } else { text.parse::<u64>().map(u128::from).ok() };
    // Fractional digits after the 18th are worth less than a nanosecond, even if the unit is an hour.
    let kept = fraction.len().min(18);
    let scale = 10_u128.pow(u32::try_from(kept).ok()?);
    let is_number = fraction.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then_some(digits(whole)? * unit + digits(&fraction[..kept])? * unit / scale)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_parsed_like_in_go() {
        for (text, millis) in
            [("10ms", 10), ("1h30m", 5_400_000), ("1.5h", 5_400_000), ("2s", 2000), ("0", 0), ("0s", 0)]
        {
            assert_eq!(parse(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "1", "-1s", "s", "1x", "1h2", "..s", "ten", "99999999999999999999h", "2562048h"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn parsed_durations_never_overflow_the_clock(text in "[-+0-9.hmsnuµ ]{0,24}|\\PC{0,12}") {
            if let Some(time) = parse(&text) {
                prop_assert!(time <= MAX_DURATION);
                prop_assert!(std::time::Instant::now().checked_add(time * 2).is_some());
            }
        }

        #[test]
        fn whole_parts_add_up(hours in 0u64..5000, minutes in 0u64..100, seconds in 0u64..100, millis in 0u64..5000) {
            let text = format!("{hours}h{minutes}m{seconds}s{millis}ms");
            let whole = Duration::from_millis(((hours * 60 + minutes) * 60 + seconds) * 1000 + millis);
            prop_assert_eq!(parse(&text), Some(whole));
        }
    }
}
