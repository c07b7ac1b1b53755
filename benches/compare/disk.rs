//! A disk probe: it writes and syncs pages without a server, and shows how long the disk itself takes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const PAGE: [u8; 4096] = [7; 4096];
const PAGES: u64 = 4096;
/// The pause between two page writes during a measurement. The probe underestimates a stall by at most this much.
const PAUSE: Duration = Duration::from_millis(5);

/// Whether the directory is in memory: tmpfs, or a file system on zram. A loop device (`mount -o loop`) on a file in
/// memory counts as a disk. Its threads need CPU time that a disk does not.
pub fn is_memory(directory: &Path) -> Result<bool, String> {
    /// `TMPFS_MAGIC` of Linux.
    const TMPFS: i64 = 0x0102_1994;
    let failed = |error: rustix::io::Errno| format!("{}: {error}", directory.display());
    let device = rustix::fs::stat(directory).map_err(failed)?.st_dev;
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    // Only zram has this file.
    let is_zram = Path::new(&format!("/sys/dev/block/{major}:{minor}/comp_algorithm")).exists();
    Ok(is_zram || rustix::fs::statfs(directory).map_err(failed)?.f_type == TMPFS)
}

/// A thread that writes and fsyncs a page at short intervals, until the probe is dropped or its result is read.
pub struct DiskProbe {
    stop: SyncSender<()>,
    thread: JoinHandle<io::Result<Duration>>,
}

impl DiskProbe {
    /// # Errors
    /// No space below `$TMPDIR`.
    pub fn start() -> Result<Self, String> {
        let file = preallocated_file().map_err(|error| format!("cannot write below $TMPDIR: {error}"))?;
        let (stop, stopped) = mpsc::sync_channel(0);
        let is_over = move || stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout);
        let thread = std::thread::spawn(move || longest_flush(&file, is_over));
        Ok(Self { stop, thread })
    }

    /// Stops the probe and returns its longest write and fsync, in ms.
    ///
    /// # Errors
    /// The disk fails.
    pub fn longest_flush(self) -> Result<f64, String> {
        drop(self.stop);
        let longest = self.thread.join().map_err(|_panic| "the disk probe has panicked")?;
        Ok(longest.map_err(|error| format!("writing a page: {error}"))?.as_secs_f64() * 1e3)
    }
}

/// Writes and fsyncs pages without pausing for `time`, and returns the longest write and fsync.
///
/// # Errors
/// The disk fails or has no space.
pub fn longest_flush_in(time: Duration) -> io::Result<Duration> {
    let (file, started) = (preallocated_file()?, Instant::now());
    longest_flush(&file, || started.elapsed() > time)
}

/// Creates a temporary file whose space is already allocated, like a WAL segment.
fn preallocated_file() -> io::Result<File> {
    let file = tempfile::tempfile()?;
    for page in 0..PAGES {
        file.write_all_at(&[0; PAGE.len()], page * PAGE.len() as u64)?;
    }
    file.sync_all()?;
    Ok(file)
}

fn longest_flush(file: &File, is_over: impl Fn() -> bool) -> io::Result<Duration> {
    let mut longest = Duration::ZERO;
    for page in (0..PAGES).cycle().take_while(|_| !is_over()) {
        let write = Instant::now();
        file.write_all_at(&PAGE, page * PAGE.len() as u64)?;
        file.sync_data()?;
        longest = longest.max(write.elapsed());
    }
    Ok(longest)
}
