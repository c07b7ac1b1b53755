//! Checks the syntax of flag values, and explains what is wrong with invalid ones.

use super::flags::{Flag, Kind};
use super::number::{self, NumberError};
use super::{Url, UrlError, duration, size};
use crate::base::go_syntax::parse_bool;

/// The units of numeric flags, for error messages. Flags that end in `-bytes` are not listed, because their name gives
/// the unit.
const UNITS: [(&str, &str); 4] = [
    ("heartbeat-interval", "milliseconds"),
    ("election-timeout", "milliseconds"),
    ("auth-token-ttl", "seconds"),
    ("bootstrap-defrag-threshold-megabytes", "megabytes"),
];

/// # Errors
/// A text that says what is wrong with the value.
pub fn check(flag: &Flag, value: &str) -> Result<(), String> {
    let fault = match flag.kind {
        Kind::Text | Kind::Unread => return Ok(()),
        Kind::Bool if parse_bool(value).is_some() => return Ok(()),
        Kind::Bool => "it must be true or false".to_owned(),
        Kind::Unsigned | Kind::Signed => match number::parse(value) {
            Ok(number) if flag.kind == Kind::Signed && i64::try_from(number).is_ok() => return Ok(()),
            Ok(number) if flag.kind == Kind::Unsigned && u64::try_from(number).is_ok() => return Ok(()),
            Ok(number) if number < 0 => "it must not be negative".to_owned(),
            Ok(_) => "it is too large".to_owned(),
            Err(NumberError::Octal { octal, decimal }) => {
                format!("etcd reads the leading 0 as octal, which is {octal}: write {octal} or {decimal}")
            }
            Err(NumberError::NotANumber) => not_a_number_message(flag.name, value),
        },
        Kind::Duration if duration::parse(value).is_some() => return Ok(()),
        Kind::Duration if value.starts_with('-') => "it must not be negative".to_owned(),
        Kind::Duration => {
            format!("it must be a duration with a unit, such as 10s or 1h30m{}", duration::suggestion(value))
        }
        Kind::Urls => match urls(value) {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        },
    };
    Err(fault)
}

/// Parses a comma-separated list of URLs. As in etcd, the result is sorted and has no duplicates.
pub fn urls(text: &str) -> Result<Vec<Url>, UrlError> {
    let urls = text.split(',').filter(|url| !url.trim().is_empty()).map(Url::parse);
    let mut urls = urls.collect::<Result<Vec<_>, _>>()?;
    urls.sort_unstable();
    urls.dedup();
    Ok(urls)
}

/// Describes syntax in `value` that a shell would have removed or expanded, such as quotes or `$VAR`. Docker's
/// `--env-file`, systemd and Kubernetes pass such syntax on literally.
pub fn shell_syntax(value: &str) -> Option<&'static str> {
    let inner = value.trim();
    let is_quoted = |quote| inner.len() > 1 && inner.starts_with(quote) && inner.ends_with(quote);
    if is_quoted('"') || is_quoted('\'') {
        Some("surrounding quotes")
    } else if inner.starts_with(['"', '\'', '`']) {
        Some("a leading quote")
    } else if inner.contains(" #") {
        Some("a comment")
    } else if inner.starts_with('$') || ["/$", "${", "$("].iter().any(|start| inner.contains(start)) {
        Some("an unresolved variable")
    } else if inner.starts_with('~') {
        Some("an unexpanded ~")
    } else if value.starts_with(char::is_whitespace) {
        Some("a leading space")
    } else {
        (inner != value).then_some("a trailing space or line break")
    }
}

fn not_a_number_message(name: &str, value: &str) -> String {
    let unit = match UNITS.iter().find(|(flag, _)| *flag == name) {
        Some((_, unit)) => *unit,
        None if name.ends_with("-bytes") => "bytes",
        None => return "it must be a whole number".to_owned(),
    };
    let amount = match unit {
        "milliseconds" => duration::parse(value).and_then(|time| u64::try_from(time.as_millis()).ok()),
        "seconds" => duration::parse(value).map(|time| time.as_secs()),
        "bytes" if value.ends_with(char::is_alphabetic) => size::parse(value),
        _ => None,
    };
    let example = amount.map_or(String::new(), |amount| format!("; {value} is {amount}"));
    format!("it must be a whole number of {unit}{example}")
}

#[cfg(test)]
mod tests {
    use super::super::flags;
    use super::*;

    fn fault(name: &str, value: &str) -> String {
        check(flags::find(name).expect("a flag"), value).expect_err("it is refused")
    }

    #[test]
    fn numbers_with_units_get_a_hint() {
        for (value, bytes) in
            [("8Gi", 8_u64 << 30), ("2GB", 2_000_000_000), ("512MiB", 512 << 20), ("1 Ki", 1024)]
        {
            let expected = format!("it must be a whole number of bytes; {value} is {bytes}");
            assert_eq!(fault("quota-backend-bytes", value), expected);
        }
        assert_eq!(fault("quota-backend-bytes", "99999999999999T"), "it must be a whole number of bytes");
        assert_eq!(fault("election-timeout", "1s"), "it must be a whole number of milliseconds; 1s is 1000");
        assert_eq!(fault("max-txn-ops", "1s"), "it must be a whole number");
    }
}
