//! A small file system for the data of one member, which a test can fill.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::peers::{skip, skip_on_this_machine};

/// A mounted file system. Dropping this unmounts it.
pub struct SmallDisk {
    pub path: PathBuf,
}

impl SmallDisk {
    /// Mounts the file system. Returns `None` where this process may not mount; then `test` is skipped.
    pub fn mount(test: &str, path: &Path, mebibytes: u32) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            skip_on_this_machine(test, "a mount needs root");
            return None;
        }
        fs::create_dir(path).expect("the folder can be created");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m,mode=700"), "tmpfs"])
            .arg(path)
            .output();
        match mounted {
            Ok(output) if output.status.success() => Some(Self { path: path.to_owned() }),
            Ok(output) => {
                skip(test, &format!("mount: {}", String::from_utf8_lossy(&output.stderr).trim()));
                None
            }
            Err(error) => {
                skip(test, &format!("mount: {error}"));
                None
            }
        }
    }

    /// A file system such as ext4, on a loop device. Its image is `path` with the extension `image`.
    pub fn in_image(kind: &str, path: &Path, mebibytes: u64) -> Option<Self> {
        let image = path.with_extension("image");
        File::create(&image).and_then(|file| file.set_len(mebibytes << 20)).expect("the image is created");
        let mut format = Command::new(format!("mkfs.{kind}"));
        // A small ext4 would get small blocks. Its reserve for root would hide a full disk from the tests.
        format.args(if kind == "ext4" { &["-b4096", "-m0"][..] } else { &[] }).arg(&image);
        Self::mount_by(
            kind,
            path,
            &mut [&mut format, Command::new("mount").arg("-oloop").arg(&image).arg(path)],
        )
    }

    /// Mounts the directory `below` at `path` through FUSE, which supports neither holes nor preallocation.
    pub fn fuse_over(below: &Path, path: &Path) -> Option<Self> {
        Self::mount_by("FUSE", path, &mut [Command::new("bindfs").args([below, path])])
    }

    fn mount_by(kind: &str, path: &Path, commands: &mut [&mut Command]) -> Option<Self> {
        fs::create_dir(path).expect("the folder can be created");
        for command in commands {
            if !rustix::process::geteuid().is_root()
                || !command.output().is_ok_and(|output| output.status.success())
            {
                skip_on_this_machine(&format!("data on {kind}"), &format!("it needs root and {command:?}"));
                return None;
            }
        }
        Some(Self { path: path.to_owned() })
    }

    fn foreign_file(&self) -> PathBuf {
        self.path.join("foreign")
    }

    /// Takes the rest of the space with a file that is not the member's.
    pub fn fill(&self) {
        let mut file = File::create(self.foreign_file()).expect("the file can be created");
        let block = vec![0xaa; 64 << 10];
        while file.write_all(&block).is_ok() {}
    }

    /// Fills the disk with an unrelated file, but leaves `bytes` free.
    pub fn fill_except(&self, bytes: u64) {
        self.fill();
        let file = File::options().write(true).open(self.foreign_file()).expect("the file exists");
        let length = file.metadata().expect("the file exists").len();
        file.set_len(length.checked_sub(bytes).expect("that much was free")).expect("the file is shortened");
    }

    pub fn free_space(&self) {
        fs::remove_file(self.foreign_file()).expect("the disk was filled before");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let ended = Command::new("umount").arg("--lazy").arg(&self.path).status();
        if !ended.is_ok_and(|status| status.success()) {
            eprintln!("cannot unmount {}", self.path.display());
        }
    }
}
