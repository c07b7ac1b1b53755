//! Controls `crash/bad_disk.c`, which lists the faults. Test and server communicate through files in a `folder`, so each
//! server that is to have its own faults needs its own folder.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

const LINK: &str = "fault";

/// The variables for a server that loads the compiled `library`. Its disk works until `begin`.
pub fn variables(library: &Path, directory: &Path) -> Vec<(OsString, OsString)> {
    vec![("LD_PRELOAD".into(), library.into()), ("DECKLOG_BAD_DISK".into(), directory.join(LINK).into())]
}

/// Gives the fault to `place` and all files below it. `place` is relative to `folder`, and may contain `*`.
pub fn inject(directory: &Path, fault: &str, pattern: &str) {
    let lines = format!("{fault}\n{0}\n{0}/*", directory.join(pattern).display());
    symlink(lines, directory.join(LINK)).expect("the disk has no other fault");
}

pub fn clear(directory: &Path) {
    fs::remove_file(directory.join(LINK)).expect("the disk has a fault");
}
