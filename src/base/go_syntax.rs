//! Go's rules for booleans and percent escapes, which etcd applies to flags and requests.

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Finds the first `%` that lacks two hexadecimal digits, and returns up to two bytes that follow it. Go rejects such
/// an escape, whereas the `percent_encoding` and `form_urlencoded` crates keep it as text.
pub(crate) fn invalid_escape(text: &[u8]) -> Option<&[u8]> {
    let mut escapes = text.split(|byte| *byte == b'%').skip(1).map(|rest| &rest[..rest.len().min(2)]);
    escapes.find(|digits| digits.len() < 2 || !digits.iter().all(u8::is_ascii_hexdigit))
}
