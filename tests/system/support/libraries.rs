//! C libraries for `LD_PRELOAD`. They inject faults into the server's process and record its system calls.

use std::path::{Path, PathBuf};
use std::process::Command;

pub use crate::support::peers::skip;

/// Compiles `name`.c into `directory`. Without a compiler, `test` is skipped.
///
/// # Panics
/// `DECKLOG_REQUIRE_PEERS=1` forbids the skip, so that the gate cannot pass without a compiler.
pub fn library_or_skip(test: &str, name: &str, directory: &Path) -> Option<PathBuf> {
    let source =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/crash").join(name).with_extension("c");
    let library = directory.join(name).with_extension("so");
    let compiled = Command::new("cc")
        .args(["-Wall", "-O2", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .args(["-ldl", "-lpthread"])
        .output();
    match compiled {
        Ok(output) if output.status.success() => Some(library),
        Ok(output) => panic!("cc cannot compile {name}.c:\n{}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => {
            skip(test, &format!("cc does not start: {error}"));
            None
        }
    }
}
