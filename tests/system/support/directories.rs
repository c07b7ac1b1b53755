//! Copies of data directories, for tests that damage them or start another process on them.

use std::fs;
use std::path::{Path, PathBuf};

/// Copies a directory recursively.
pub fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("the folder can be created");
    for entry in fs::read_dir(from).expect("the folder can be listed") {
        let path = entry.expect("the folder can be listed").path();
        let target = to.join(path.file_name().expect("an entry has a name"));
        if path.is_dir() {
            copy_tree(&path, &target);
        } else {
            fs::copy(&path, &target).expect("the file can be copied");
        }
    }
}

/// Returns the directory of sled's current files within a data directory. Its name changes at each startup.
pub fn live_database(data: &Path) -> PathBuf {
    let current =
        fs::read_to_string(data.join("member/store/CURRENT")).expect("the store names its database");
    let number = current.split_whitespace().last().expect("`CURRENT` ends with a number");
    data.join(format!("member/store/db-{number}"))
}
