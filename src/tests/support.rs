//! Shared by the models and simulations: settings from the environment, seeds, copies of directories.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::telemetry::metrics::Metrics;

/// For all members of all tests, because creating them takes longer than many a run. Nothing here reads them.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new(false));

/// The value of a numeric environment variable.
pub fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("the variable is a number"))
}

/// A seed for each run. Each is printed, so that a failure can be repeated.
pub fn seeds(default: u64) -> impl Iterator<Item = u64> {
    let first = setting("DECKLOG_MODEL_SEED").unwrap_or_else(rand::random);
    let runs = setting("DECKLOG_MODEL_RUNS").unwrap_or(default);
    println!("DECKLOG_MODEL_SEED={first}");
    (0..runs).map(move |run| {
        let seed = first.wrapping_add(run);
        // After a failure, the last printed line repeats it.
        println!("DECKLOG_MODEL_RUNS=1 DECKLOG_MODEL_SEED={seed}");
        seed
    })
}

/// Copies a directory with its content.
pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("the directory is created");
    for entry in fs::read_dir(from).expect("the directory is listed") {
        let path = entry.expect("the directory entry is read").path();
        let target = to.join(path.file_name().expect("a listed file has a name"));
        if path.is_dir() {
            copy_directory(&path, &target);
        } else {
            fs::copy(&path, &target).expect("the file is copied");
        }
    }
}
