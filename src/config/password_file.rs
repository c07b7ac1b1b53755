//! Reads a password from a file, for both the server and the command-line tools.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::UTF_8;

/// bcrypt's maximum password length.
const MAX_PASSWORD_BYTES: usize = 72;
/// Limits how much is read, because the path may point to a large file or a device by mistake.
const MAX_READ_BYTES: u64 = 4096;

/// Returns the password, which is the file's only non-blank line, without any byte order mark or line ending. Errors
/// never contain the password.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;
    password_of(&bytes).map_err(io::Error::other)
}

fn password_of(bytes: &[u8]) -> Result<String, &'static str> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // UTF-16 without a byte order mark can pass as UTF-8, but contains NUL bytes.
    if is_malformed || text.contains('\0') {
        return Err("it is not UTF-8 text; save it in that encoding");
    }
    // Decoding removes only one byte order mark. A second one would be an invisible part of the password.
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
        Ok(password.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_are_not_part_of_the_password() {
        let marked = "\u{feff}pä上\r\n";
        for bytes in [
            marked.as_bytes().to_vec(),
            format!("\u{feff}{marked}").into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(password_of(&bytes).as_deref(), Ok("pä上"), "{bytes:?}");
        }
    }
}
