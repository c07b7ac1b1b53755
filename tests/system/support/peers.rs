//! Finds the external tools that tests need (called *peers* here), such as etcdctl, and reports skipped tests.
//!
//! - `DECKLOG_PEERS` is the directory into which `tests/support/fetch.sh` installs the tools.
//! - `DECKLOG_SKIPS` names a file that gets a line for each skip, because cargo-nextest hides the output of passed tests.
//! - `DECKLOG_REQUIRE_PEERS=1` makes a test fail if it lacks something that the gate can provide on every machine.

use std::env;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

/// Name prefixes of the tools that can only be fetched with micromamba.
const FROM_CONDA: [&str; 5] = ["coredns", "grpcurl", "helm", "kube", "weed"];

/// `$DECKLOG_PEERS`, with the same default as in `tests/support/fetch.sh`.
pub fn peers_directory() -> PathBuf {
    let cache =
        || path_in("XDG_CACHE_HOME").unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".cache"));
    path_in("DECKLOG_PEERS").unwrap_or_else(|| cache().join("decklog/peers"))
}

/// Finds the binary `name` in `$DECKLOG_PEERS`, in `$DECKLOG_PEERS/bin`, or in `PATH`. If it is missing, `test` is
/// skipped.
pub fn peer_or_skip(test: &str, name: &str) -> Option<PathBuf> {
    let (peers, path) = (peers_directory(), env::var_os("PATH").unwrap_or_default());
    let directories = [peers.clone(), peers.join("bin")].into_iter().chain(env::split_paths(&path));
    let found = directories.map(|directory| directory.join(name)).find(|path| path.is_file());
    if found.is_none() {
        let reason =
            format!("{name} is neither in {} nor in PATH; see tests/support/fetch.sh", peers.display());
        let has_micromamba = env::split_paths(&path).any(|directory| directory.join("micromamba").is_file());
        if !has_micromamba && FROM_CONDA.iter().any(|prefix| name.starts_with(prefix)) {
            skip_on_this_machine(test, &format!("{reason}, which needs micromamba for it"));
        } else {
            skip(test, &reason);
        }
    }
    found
}

/// Reports that a test is skipped. Panics when `DECKLOG_REQUIRE_PEERS=1` forbids that.
pub fn skip(test: &str, reason: &str) {
    assert!(env::var("DECKLOG_REQUIRE_PEERS").as_deref() != Ok("1"), "{test} must not be skipped: {reason}");
    skip_on_this_machine(test, reason);
}

/// Reports that a test is skipped for something that the gate cannot fetch, such as root.
pub fn skip_on_this_machine(test: &str, reason: &str) {
    let line = format!("SKIPPED {test}: {reason}\n");
    // `cargo test` would hide the output of `eprintln!`.
    io::stderr().write_all(line.as_bytes()).expect("stderr is open");
    if let Some(path) = path_in("DECKLOG_SKIPS") {
        // A single appending write keeps the lines of concurrent tests apart.
        let file = File::options().append(true).create(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("$DECKLOG_SKIPS is writable");
    }
}

/// Reads a path from an environment variable. An empty variable counts as unset, as in the shell scripts.
fn path_in(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}
