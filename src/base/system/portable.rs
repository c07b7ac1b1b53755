//! What replaces the calls and files of Linux elsewhere, above all on macOS. Most of them only tune the server, and
//! are left out. `linux.rs` describes each item.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::io::Errno;
use rustix::time::ClockId;

use super::ProcessUsage;

pub const COARSE_CLOCK: ClockId = ClockId::Monotonic;
/// On macOS, this one continues while the machine sleeps.
pub const UPTIME_CLOCK: ClockId = ClockId::Monotonic;
pub const MEMORY_DIR: Option<&str> = None;

pub enum SystemTimer {}

impl SystemTimer {
    pub fn new() -> Option<Self> {
        None
    }

    pub fn set(&self, _delay: Duration) -> io::Result<()> {
        match *self {}
    }

    pub async fn expired(&self) -> io::Result<()> {
        match *self {}
    }
}

/// That of the smallest Mac with Apple's processors. `--memory-limit` overrides it.
pub fn memory() -> u64 {
    8 << 30
}

pub fn process_usage() -> Option<ProcessUsage> {
    None
}

pub fn is_file_system_damage(_errno: Errno) -> bool {
    false
}

/// This must not call the `fallocate` that rustix has for Apple's systems: it cuts the file off after the range.
pub fn reserve_space(_file: &File, _from: u64, _bytes: u64) -> Result<(), Errno> {
    Err(Errno::OPNOTSUPP)
}

pub fn drop_cached(_file: &File, _from: u64, _bytes: Option<NonZeroU64>) -> io::Result<()> {
    Ok(())
}

pub fn read_ahead(_file: &File, _from: u64, _bytes: Option<NonZeroU64>) -> io::Result<()> {
    Ok(())
}

pub fn is_uncached(_file: &File, _offset: u64) -> bool {
    false
}

pub fn read_directly(_file: &File) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

/// Without `sync_file_range`, the storage engine flushes each write to its log by itself.
pub fn set_synchronous(_path: &Path, _is_synchronous: bool) -> io::Result<()> {
    Ok(())
}

pub fn is_on_btrfs(_file: &File) -> bool {
    false
}

pub fn turn_off_copy_on_write(_dir: &File) -> io::Result<()> {
    Ok(())
}

pub fn copies_on_write(_file: &File) -> bool {
    false
}

/// On macOS, `sync_all` also flushes the device's cache, with all that was written before.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    device(path)
        .zip(device(&path.join("..")))
        .is_some_and(|(path_device, parent_device)| path_device != parent_device)
}

pub fn mount_table() -> Option<String> {
    None
}

pub fn memory_file(_label: &str) -> Option<io::Result<File>> {
    None
}

/// The files in `/dev/fd` of macOS only duplicate a descriptor, with its offset, its locks and its access mode.
pub fn path_of_open_file(_file: BorrowedFd<'_>) -> Option<PathBuf> {
    None
}

pub fn running_binary() -> PathBuf {
    std::env::args_os().next().unwrap_or_default().into()
}

pub fn cork(_socket: BorrowedFd<'_>, _is_corked: bool) -> io::Result<()> {
    Ok(())
}

pub fn abstract_address(_name: &str) -> io::Result<SocketAddr> {
    Err(ErrorKind::Unsupported.into())
}

pub fn disable_huge_pages() -> io::Result<()> {
    Ok(())
}

/// `setpriority` would slow the whole process, for good.
pub fn set_thread_niceness(_niceness: i32) -> io::Result<()> {
    Ok(())
}

/// The state of a thread is unknown here, and that must not count as a hang.
pub fn observe_this_thread() -> io::Result<impl Fn() -> bool + Send + Sync + 'static> {
    Ok(|| true)
}

/// Asking the system needs `unsafe` code, so this asks a shell. It inherits the ignored signals, and POSIX does not let
/// it trap those.
pub fn ignores_signal(number: i32) -> bool {
    let script = format!("trap 'exit 1' {number}; kill -{number} $$; exit 0");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &script]).env_clear().stdin(Stdio::null());
    shell.output().is_ok_and(|output| output.status.success())
}
