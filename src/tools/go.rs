//! Strings, numbers and durations in Go's notation, which etcd's tools read and print.

use std::fmt::Write;
use std::num::{IntErrorKind, ParseIntError};
use std::time::Duration;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

use crate::base::go_syntax;

/// The bytes that Go escapes as a backslash and one character, each with that character.
const ESCAPES: [(u8, u8); 9] = [
    (7, b'a'),
    (8, b'b'),
    (12, b'f'),
    (b'\n', b'n'),
    (b'\r', b'r'),
    (b'\t', b't'),
    (11, b'v'),
    (b'\\', b'\\'),
    (b'"', b'"'),
];

/// Quotes bytes like Go's `%q` format verb.
pub(crate) fn quote(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::with_capacity(bytes.as_ref().len() + 2);
    text.push('"');
    for chunk in bytes.as_ref().utf8_chunks() {
        for character in chunk.valid().chars() {
            // Most characters are printable ASCII, which needs no search for an escape.
            if matches!(character, ' '..='~') && !matches!(character, '"' | '\\') {
                text.push(character);
                continue;
            }
            let escape = ESCAPES.iter().find(|(byte, _)| char::from(*byte) == character);
            let written = match (escape, u32::from(character)) {
                (Some((_, escape)), _) => write!(text, "\\{}", char::from(*escape)),
                _ if is_printable(character) => text.write_char(character),
                (_, code @ ..0x80) => write!(text, "\\x{code:02x}"),
                (_, code @ ..0x1_0000) => write!(text, "\\u{code:04x}"),
                (_, code) => write!(text, "\\U{code:08x}"),
            };
            written.expect("a string takes any text");
        }
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").expect("a string takes any text");
        }
    }
    text + "\""
}

/// Matches Go's `unicode.IsPrint`: letters, marks, numbers, punctuation, symbols and the ASCII space.
fn is_printable(character: char) -> bool {
    matches!(character, ' '..='~')
        || !matches!(
            character.general_category_group(),
            GeneralCategoryGroup::Separator | GeneralCategoryGroup::Other
        )
}

/// Parses the Go string literal, in double quotes or backticks, at the start of `text`. Returns its bytes and the
/// remaining text.
pub(crate) fn unquote(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    if let Some(raw) = text.strip_prefix(b"`") {
        let end = raw.iter().position(|byte| *byte == b'`')?;
        return Some((raw[..end].to_vec(), &raw[end + 1..]));
    }
    let (mut bytes, mut rest) = (Vec::new(), text.strip_prefix(b"\"")?);
    loop {
        match *rest.split_off_first()? {
            b'"' => return Some((bytes, rest)),
            b'\\' => unescape(&mut rest, &mut bytes)?,
            byte => bytes.push(byte),
        }
    }
}

/// Consumes the escape sequence that follows a backslash from `rest`, and appends its value to `bytes`.
fn unescape(rest: &mut &[u8], bytes: &mut Vec<u8>) -> Option<()> {
    let number = |rest: &mut &[u8], digits: usize, radix: u32| {
        let add = |value: u32, digit: &u8| Some(value * radix + char::from(*digit).to_digit(radix)?);
        rest.split_off(..digits)?.iter().try_fold(0, add)
    };
    if rest.first()?.is_ascii_digit() {
        bytes.push(number(rest, 3, 8)?.try_into().ok()?);
        return Some(());
    }
    match *rest.split_off_first()? {
        b'x' => bytes.push(number(rest, 2, 16)?.try_into().ok()?),
        b'u' => bytes.extend(char::from_u32(number(rest, 4, 16)?)?.to_string().bytes()),
        b'U' => bytes.extend(char::from_u32(number(rest, 8, 16)?)?.to_string().bytes()),
        letter => bytes.push(ESCAPES.iter().find(|(_, escape)| *escape == letter)?.0),
    }
    Some(())
}

pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    go_syntax::parse_bool(text)
        .ok_or_else(|| format!("strconv.ParseBool: parsing {}: invalid syntax", quote(text)))
}

pub(crate) fn parse_int(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| number_error("ParseInt", text, &error))
}

pub(crate) fn parse_uint(text: &str, radix: u32) -> Result<u64, String> {
    u64::from_str_radix(text, radix).map_err(|error| number_error("ParseUint", text, &error))
}

/// Parses an integer whose prefix selects the radix, as in `0x1f` or `017`.
pub(crate) fn parse_literal(text: &str) -> Result<i64, String> {
    let plain = text.replace('_', "").to_ascii_lowercase();
    let (sign, unsigned) = plain.split_at(usize::from(plain.starts_with(['-', '+'])));
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => (if unsigned.starts_with('0') { 8 } else { 10 }, unsigned),
    };
    let sign = if sign.is_empty() { "+" } else { sign };
    i64::from_str_radix(&format!("{sign}{digits}"), radix)
        .map_err(|error| number_error("ParseInt", text, &error))
}

fn number_error(function: &str, text: &str, error: &ParseIntError) -> String {
    let is_too_large = matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
    let reason = if is_too_large { "value out of range" } else { "invalid syntax" };
    format!("strconv.{function}: parsing {}: {reason}", quote(text))
}

/// Formats a duration in Go's notation, as in `1.5ms` or `2m3.25s`.
pub(crate) fn duration(time: Duration) -> String {
    let minutes = time.as_secs() / 60;
    // Below one minute, Rust's `Debug` format for durations matches Go's.
    let rest = time - Duration::from_secs(minutes * 60);
    let seconds = rest.as_secs_f64();
    match minutes {
        0 => format!("{rest:?}"),
        1..60 => format!("{minutes}m{seconds}s"),
        _ => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn quoted_bytes_are_read_back(bytes in any::<Vec<u8>>(), text in any::<String>()) {
            for bytes in [bytes, text.into_bytes()] {
                let line = quote(&bytes) + " rest";
                prop_assert_eq!(unquote(line.as_bytes()), Some((bytes, &b" rest"[..])));
            }
        }

        #[test]
        fn an_accepted_string_ends_with_its_quote(text in "\"[\\\\\"xuU0-9a-fé]{0,14}") {
            if let Some((_, rest)) = unquote(text.as_bytes()) {
                prop_assert_eq!(text.as_bytes()[text.len() - rest.len() - 1], b'"');
            }
        }
    }
}
