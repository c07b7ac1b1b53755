//! Copies of data directories, for tests that damage them or start another process on them.

use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::symlink;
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
            copy_file(&path, &target);
        }
    }
}

/// Copies a file. A symbolic link, such as `member/snap/db`, is copied as a link.
pub fn copy_file(from: &Path, to: &Path) {
    match fs::read_link(from) {
        Ok(target) => symlink(target, to).expect("the link can be created"),
        Err(_is_file) => fs::copy(from, to).map(drop).expect("the file can be copied"),
    }
}

/// Returns the bytes of a file, or the target of a symbolic link.
pub fn file_content(path: &Path) -> Vec<u8> {
    let target = fs::read_link(path).map(|target| target.into_os_string().into_vec());
    target.or_else(|_is_file| fs::read(path)).expect("the file can be read")
}

/// Returns the directory of sled's current files within a data directory. Its name changes at each startup.
pub fn live_database(data: &Path) -> PathBuf {
    let current =
        fs::read_to_string(data.join("member/store/CURRENT")).expect("the store names its database");
    let number = current.split_whitespace().last().expect("`CURRENT` ends with a number");
    data.join(format!("member/store/db-{number}"))
}
