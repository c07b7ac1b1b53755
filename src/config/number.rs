//! Parses integers in the forms that Go's flags accept, such as `0x80`, `0b1`, `0o17` and `1_000`.

/// Why a text is not accepted as a number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NumberError {
    NotANumber,
    /// A leading 0 makes the number ambiguous: etcd reads 0100 as octal, which is 64, but most users mean 100.
    Octal {
        octal: i128,
        decimal: i128,
    },
}

/// # Errors
/// See `NumberError`.
pub fn parse(text: &str) -> Result<i128, NumberError> {
    let (is_negative, unsigned) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        _ => (10, unsigned),
    };
    let number = parse_digits(digits, radix).ok_or(NumberError::NotANumber)?;
    if radix == 10
        && digits.starts_with('0')
        && let Some(octal) = parse_digits(digits, 8).filter(|octal| *octal != number)
    {
        return Err(NumberError::Octal { octal, decimal: number });
    }
    Ok(if is_negative { -number } else { number })
}

/// Parses digits in the given radix. Single underscores may separate the digits.
fn parse_digits(text: &str, radix: u32) -> Option<i128> {
    let is_whole = text.split('_').all(|part| !part.is_empty() && part.chars().all(|c| c.is_digit(radix)));
    is_whole.then(|| i128::from_str_radix(&text.replace('_', ""), radix).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_like_in_go() {
        for (text, number) in [
            ("0", 0),
            ("128", 128),
            ("0x80", 128),
            ("0X8_0", 128),
            ("0b11", 3),
            ("0o17", 15),
            ("1_000", 1000),
            ("-5", -5),
            ("+5", 5),
            ("007", 7),
            ("08", 8),
            ("18446744073709551615", i128::from(u64::MAX)),
        ] {
            assert_eq!(parse(text), Ok(number), "{text}");
        }
        for text in
            ["", "-", "x", "0x", "1__0", "_1", "1_", "1.0", "1e3", " 1", "0xg", "--1", "-+1", "\u{0661}"]
        {
            assert_eq!(parse(text), Err(NumberError::NotANumber), "{text}");
        }
        assert_eq!(parse("0100"), Err(NumberError::Octal { octal: 64, decimal: 100 }));
    }
}
