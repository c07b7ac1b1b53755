//! Reads a password from a file, for the server and the tools alike.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// bcrypt takes no more.
const MAX_PASSWORD_BYTES: usize = 72;
/// The path may name a large file or a device by mistake.
const MAX_READ_BYTES: u64 = 4096;

/// The password is the only line of the file that is not blank, without a byte order mark and without its line end.
/// No error contains it.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;
    password_of(&bytes).map(str::to_owned).map_err(io::Error::other)
}

fn password_of(bytes: &[u8]) -> Result<&str, &'static str> {
    // UTF-16 without a byte order mark has zeros.
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or("it is not UTF-8 text; save it in that encoding")?;
    let mut lines =
        text.trim_start_matches('\u{feff}').split(['\r', '\n']).filter(|line| !line.trim().is_empty());
    let password = lines.next().ok_or("it is empty; write the password to it")?;
    if lines.next().is_some() {
        Err("it has multiple lines; keep only the password")
    } else if password.trim() != password {
        // It is invisible, and may or may not belong to the password.
        Err("the password has leading or trailing whitespace; remove it")
    } else if password.len() > MAX_PASSWORD_BYTES {
        Err("the password is longer than 72 bytes; choose a shorter one")
    } else {
        Ok(password)
    }
}
