//! Reads a password from a file, for both the server and the command-line tools.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// bcrypt's maximum password length.
const MAX_PASSWORD_BYTES: usize = 72;
/// Limits how much is read, because the path may point to a large file or a device by mistake.
const MAX_READ_BYTES: u64 = 4096;

/// Returns the password, which is the file's only non-blank line, without any byte order mark or line ending. Errors
/// never contain the password.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;
    password_of(&bytes).map(str::to_owned).map_err(io::Error::other)
}

fn password_of(bytes: &[u8]) -> Result<&str, &'static str> {
    // UTF-16 without a byte order mark can pass as UTF-8, but contains NUL bytes.
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or("it is not UTF-8 text; save it in that encoding")?;
    let mut lines =
        text.trim_start_matches('\u{feff}').split(['\r', '\n']).filter(|line| !line.trim().is_empty());
    let password = lines.next().ok_or("it is empty; write the password to it")?;
    if lines.next().is_some() {
        Err("it has multiple lines; keep only the password")
    } else if password.trim() != password {
        // Surrounding whitespace is invisible, and may or may not be meant as part of the password.
        Err("the password has leading or trailing whitespace; remove it")
    } else if password.len() > MAX_PASSWORD_BYTES {
        Err("the password is longer than 72 bytes; choose a shorter one")
    } else {
        Ok(password)
    }
}
