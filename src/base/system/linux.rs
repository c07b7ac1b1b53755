//! The calls and files of Linux.

mod memory;
mod timer;
mod usage;

use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{
    Advice, AtFlags, CWD, FallocateFlags, IFlags, MemfdFlags, OFlags, StatxAttributes, StatxFlags,
    ioctl_getflags, ioctl_setflags,
};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::time::ClockId;

pub use memory::memory;
pub use timer::SystemTimer;
pub use usage::process_usage;

/// A monotonic clock that is cheap to read, and a few milliseconds late.
pub const COARSE_CLOCK: ClockId = ClockId::MonotonicCoarse;
/// A monotonic clock that continues while the machine is suspended.
pub const UPTIME_CLOCK: ClockId = ClockId::Boottime;
/// A folder that is in memory.
pub const MEMORY_DIR: Option<&str> = Some("/dev/shm");

/// Whether a file system has found its own structures damaged.
pub fn is_file_system_damage(errno: Errno) -> bool {
    errno == Errno::UCLEAN
}

/// Allocates space for a range of a file, and keeps its length. Fails with `OPNOTSUPP` where that is impossible.
pub fn reserve_space(file: &File, from: u64, bytes: u64) -> Result<(), Errno> {
    rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, from, bytes)
}

/// Begins to write a range of a file to the device, and drops the cached pages that are there already. `None` is the
/// rest of the file.
pub fn drop_cached(file: &File, from: u64, bytes: Option<NonZeroU64>) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, from, bytes, Advice::DontNeed)?)
}

/// Begins to read a range of a file into the cache, without waiting.
pub fn read_ahead(file: &File, from: u64, bytes: Option<NonZeroU64>) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, from, bytes, Advice::WillNeed)?)
}

/// Whether a read of this byte is known to wait for the device.
pub fn is_uncached(file: &File, offset: u64) -> bool {
    let read = rustix::io::preadv2(file, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT);
    read == Err(Errno::AGAIN)
}

/// Lets reads of this file bypass the cache.
pub fn read_directly(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fcntl_setfl(file, OFlags::DIRECT)?)
}

/// Whether writes to a file, or changes of names in a folder, wait for the device (`chattr +S`).
pub fn set_synchronous(path: &Path, is_synchronous: bool) -> io::Result<()> {
    let file = File::open(path)?;
    let mut flags = ioctl_getflags(&file)?;
    flags.set(IFlags::SYNC, is_synchronous);
    Ok(ioctl_setflags(&file, flags)?)
}

pub fn is_on_btrfs(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type == 0x9123_683e)
}

/// For a folder on btrfs, whose new files inherit this (`chattr +C`).
pub fn turn_off_copy_on_write(dir: &File) -> io::Result<()> {
    // btrfs compresses only what it copies.
    Ok(ioctl_setflags(dir, (ioctl_getflags(dir)? - IFlags::COMPRESSED) | IFlags::NOCOW)?)
}

pub fn copies_on_write(file: &File) -> bool {
    is_on_btrfs(file) && ioctl_getflags(file).is_ok_and(|flags| !flags.contains(IFlags::NOCOW))
}

/// Makes everything durable on the file system of this file.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

pub fn is_mount_point(path: &Path) -> bool {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// The mounted file systems, in the form of fstab.
pub fn mount_table() -> Option<String> {
    fs::read_to_string("/proc/self/mounts").ok()
}

/// A file in memory, which has no name. `None` if the system has no such files.
pub fn memory_file(label: &str) -> Option<io::Result<File>> {
    Some(rustix::fs::memfd_create(label, MemfdFlags::CLOEXEC).map(File::from).map_err(io::Error::from))
}

/// A path by which this process can open a file again, even if the file has no name.
pub fn path_of_open_file(file: BorrowedFd<'_>) -> Option<PathBuf> {
    Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into())
}

/// A path of this process's program. It still works after an upgrade has replaced the file.
pub fn running_binary() -> PathBuf {
    "/proc/self/exe".into()
}

/// Holds back the packets of a TCP socket that are not full, or sends them and all later ones.
pub fn cork(socket: BorrowedFd<'_>, is_corked: bool) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_tcp_cork(socket, is_corked)?)
}

/// The address of a unix socket that has no file.
pub fn abstract_address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

pub fn disable_huge_pages() -> io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(true)?)
}

/// For the calling thread, and those that it starts later.
pub fn set_thread_niceness(niceness: i32) -> io::Result<()> {
    // On Linux this affects one thread, not the whole process.
    Ok(rustix::process::setpriority_process(None, niceness)?)
}

/// Returns a function that tells any thread whether the calling one may be running, or waiting only for a processor.
pub fn observe_this_thread() -> io::Result<impl Fn() -> bool + Send + Sync + 'static> {
    let path = fs::canonicalize("/proc/thread-self/stat")?;
    Ok(move || {
        let stat = fs::read_to_string(&path).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_name, state)| state.starts_with('R'))
    })
}

/// Whether this process ignores the signal with this number, as after `nohup`.
pub fn ignores_signal(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (number - 1)) != 0)
}
