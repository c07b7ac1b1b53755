//! Platform-specific code. The `linux` and `portable` modules export the same items, which are documented in `linux`.
//! No other server module uses a Linux-only system call or path; `tests/tidy` checks that.
//!
//! `build.rs` sets `cfg(portable)` on other systems, and `.ci/nightly portable` sets it to test that code on Linux. It
//! must never be a Cargo feature: `--all-features` would then build a Linux server whose store a power failure can
//! corrupt.

#[cfg(not(portable))]
mod linux;
#[cfg(portable)]
mod portable;

#[cfg(not(portable))]
pub(crate) use linux::*;
#[cfg(portable)]
pub(crate) use portable::*;

/// The resource usage and limits of this process. A value that the system does not report is 0.
pub(crate) struct ProcessUsage {
    pub open_files: u64,
    pub max_open_files: u64,
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    /// The address space limit, or `u64::MAX` if there is none.
    pub max_virtual_bytes: u64,
    /// When the process started, in seconds since the Unix epoch.
    pub start_time: f64,
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::io::Errno;

    use super::*;

    /// Guards against using rustix's `fallocate` on Apple systems, where it truncates the file at the end of the range.
    #[test]
    fn reserving_space_keeps_the_length() {
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(&[7; 8192], 0).expect("written");
        for (from, bytes) in [(0, 100), (8192, 1 << 20)] {
            assert!(matches!(reserve_space(&file, from, bytes), Ok(()) | Err(Errno::OPNOTSUPP)));
            assert_eq!(file.metadata().expect("it is open").len(), 8192);
        }
    }

    #[test]
    fn plain_directory_is_not_a_mount_point() {
        let dir = tempfile::tempdir().expect("a folder");
        assert!(!is_mount_point(dir.path()));
        assert!(!is_mount_point(&dir.path().join("missing")));
        assert!(is_mount_point("/dev".as_ref()));
    }
}
