//! Creates executable files for tests to run.
//!
//! Linux refuses to run a file that is open for writing. A child process of another test briefly inherits the open
//! files of this process, so executables must be written by a separate process.

use std::fs;
use std::path::Path;
use std::process::Command;

pub fn copy_executable(from: &Path, to: &Path) {
    let status = Command::new("install").arg("--mode=755").args([from, to]).status();
    assert!(status.expect("install runs").success(), "{} could not be created", to.display());
}

pub fn write_executable(path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    let draft = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(&draft, content).expect("the file is written");
    copy_executable(draft.path(), path.as_ref());
}
