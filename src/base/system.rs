//! What differs between Linux and other systems. `linux` and `portable` have the same items, and the first describes
//! them. No other module of the server uses a call or a path that only Linux has; `tests/tidy` checks that.
//!
//! `build.rs` sets `cfg(portable)` for other systems, and `.ci/nightly portable` sets it to test them on Linux. No
//! Cargo feature may set it: `--all-features` would then build a Linux server whose store a power cut can damage.

#[cfg(not(portable))]
mod linux;
#[cfg(portable)]
mod portable;

#[cfg(not(portable))]
pub(crate) use linux::*;
#[cfg(portable)]
pub(crate) use portable::*;

/// What this process uses, and may use. A value that the system does not report is 0.
pub(crate) struct ProcessUsage {
    pub open_files: u64,
    pub max_open_files: u64,
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    /// `u64::MAX` without a limit.
    pub max_virtual_bytes: u64,
    /// Unix time, in seconds.
    pub start_time: f64,
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::io::Errno;

    use super::*;

    /// rustix has a `fallocate` for Apple's systems, too, but that one cuts the file off after the range.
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
