//! Injects disk faults through `crash/bad_disk.c`, which lists them. The test and the server communicate through files
//! in a directory, so servers with separate faults need separate directories.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

const LINK: &str = "fault";

/// Returns the environment variables that make a server load the compiled `library`. Its disk works until `inject` is
/// called.
pub fn variables(library: &Path, directory: &Path) -> Vec<(OsString, OsString)> {
    vec![("LD_PRELOAD".into(), library.into()), ("DECKLOG_BAD_DISK".into(), directory.join(LINK).into())]
}

/// Starts `fault` for the paths that match `pattern`, and all files below them. `pattern` is relative to `directory`,
/// and may contain `*`.
pub fn inject(directory: &Path, fault: &str, pattern: &str) {
    let lines = format!("{fault}\n{0}\n{0}/*", directory.join(pattern).display());
    symlink(lines, directory.join(LINK)).expect("the disk has no other fault");
}

pub fn clear(directory: &Path) {
    fs::remove_file(directory.join(LINK)).expect("the disk has a fault");
}
