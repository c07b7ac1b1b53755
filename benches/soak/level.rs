//! Samples a member's resource usage as the kernel reports it. One sample is called a `Level`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub const MIB: u64 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Level {
    /// Anonymous resident bytes, which exclude the pages of the binary.
    pub memory: u64,
    /// Peak resident bytes since startup, including the pages of the binary.
    pub peak_memory: u64,
    pub threads: u64,
    pub descriptors: u64,
    /// The number of files and directories in the member's data directory, its audit log and the backup.
    pub files: u64,
    pub disk_bytes: u64,
}

impl Level {
    pub fn of(pid: u32, member_dir: &Path, backup: &Path) -> Self {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the member runs");
        let number = |name: &str| -> u64 {
            let text = status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
            text.expect("the member runs").parse().expect("a number")
        };
        let [(member_files, member_bytes), (backup_files, backup_bytes)] =
            [member_dir, backup].map(files_below);
        Self {
            memory: number("RssAnon:") << 10,
            peak_memory: number("VmHWM:") << 10,
            threads: number("Threads:"),
            descriptors: fs::read_dir(format!("/proc/{pid}/fd")).expect("the member runs").count() as u64,
            files: member_files + backup_files,
            disk_bytes: member_bytes + backup_bytes,
        }
    }

    /// Checks that usage has not grown much beyond `first`. The margins cover what varies in a healthy member: the
    /// allocator's free pages, idle threads, a file that is being replaced, and the segments of the WAL and of sled.
    pub fn check_near(self, first: Self) -> Result<(), String> {
        let is_near = self.memory <= first.memory + 16 * MIB
            && self.threads <= first.threads + 4
            && self.descriptors <= first.descriptors + 4
            && self.files <= first.files + first.files / 4 + 8
            && self.disk_bytes <= first.disk_bytes + 64 * MIB;
        if is_near { Ok(()) } else { Err(format!("the first level was {first}, but the last is {self}")) }
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { threads, descriptors, files, .. } = self;
        let [memory, peak, disk] =
            [self.memory, self.peak_memory, self.disk_bytes].map(|bytes| bytes as f64 / MIB as f64);
        write!(
            f,
            "{memory:.1} MiB (at most {peak:.0}), {threads} threads, {descriptors} descriptors, {files} files of {disk:.0} MiB"
        )
    }
}

/// Returns the number of files below `dir`, and their bytes on disk. Directories count as files, because they also take
/// inodes. Files that vanish during the scan are tolerated.
fn files_below(dir: &Path) -> (u64, u64) {
    fs::read_dir(dir).into_iter().flatten().flatten().fold((0, 0), |(files, bytes), entry| {
        let (inner_files, inner_bytes) = files_below(&entry.path());
        let entry_bytes = entry.metadata().map_or(0, |found| found.blocks() * 512);
        (files + 1 + inner_files, bytes + entry_bytes + inner_bytes)
    })
}
