//! Helpers shared by the model tests and the simulations: metrics, and copying directories.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::telemetry::metrics::Metrics;

/// One set of metrics for all members in all tests, because creating the metrics takes longer than many test runs. The
/// tests never read them.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new(false));

/// Copies a directory recursively.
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
