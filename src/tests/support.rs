//! Shared by the models and simulations: metrics, and copies of directories.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::telemetry::metrics::Metrics;

/// For all members of all tests, because creating them takes longer than many a run. Nothing here reads them.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new(false));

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
