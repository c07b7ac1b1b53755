//! The destinations for log lines. Each output has its own thread, so one that is stuck or full does not delay the
//! others.

mod file;
mod rotation;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use rustix::io::Errno;

use super::journal::Journal;
use super::queue::{LineQueue, Lines, LossReport};
use crate::base::system;

pub use file::{FileAccess, LogFile};

/// The pause before retrying a failed write. A full disk may have free space again by then.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub enum LogOutput {
    Stderr(io::Stderr),
    Stdout(io::Stdout),
    File(LogFile),
    Journal(Journal),
}

impl LogOutput {
    /// Spawns the thread that writes to this output until the process exits, and returns the queue that feeds it.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn start(self, report: impl LossReport + 'static) -> io::Result<Arc<LineQueue>> {
        let queue = Arc::new(LineQueue::new(Box::new(report)));
        let lines = queue.clone();
        Builder::new().name("log".to_owned()).spawn(move || self.run(&lines))?;
        Ok(queue)
    }

    fn run(mut self, queue: &LineQueue) {
        let mut lines = Lines::default();
        if ends_inside_a_line(self.fd()) {
            self.write("\n", queue);
        }
        loop {
            queue.take(&mut lines);
            self.wait_for_file(queue);
            for (line, origin) in lines.iter() {
                if let Self::File(file) = &mut self {
                    file.prepare_write(line.len());
                }
                match &self {
                    Self::Journal(journal) if journal.send(origin, line).is_ok() => {}
                    _ => self.write(line, queue),
                }
                queue.count_written();
            }
        }
    }

    /// Reopens a log file that has been rotated. If the old file was deleted, retries until the new one is open,
    /// because lines written to a deleted file would be lost.
    fn wait_for_file(&mut self, queue: &LineQueue) {
        let Self::File(log) = self else { return };
        let mut has_failed = false;
        while let Err(error) = log.reopen_if_rotated()
            && log.is_deleted()
        {
            if !std::mem::replace(&mut has_failed, true) {
                queue.report.failure(&error);
            }
            queue.fail();
            queue.pause(RETRY_INTERVAL);
        }
    }

    /// Writes a line, retrying until all of it is written.
    fn write(&mut self, line: &str, queue: &LineQueue) {
        let (mut rest, mut has_failed) = (line.as_bytes(), false);
        while !rest.is_empty() {
            match rustix::io::write(self.fd(), rest) {
                Ok(length @ 1..) => rest = &rest[length..],
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => queue.pause(RETRY_INTERVAL),
                failed => {
                    if !std::mem::replace(&mut has_failed, true) {
                        queue
                            .report
                            .failure(&failed.map_or_else(Into::into, |_| io::ErrorKind::WriteZero.into()));
                    }
                    queue.fail();
                    queue.pause(RETRY_INTERVAL);
                    // If the file was rotated meanwhile, the start of the line is in the old file, so write the whole
                    // line to the new one.
                    if self.reopen_if_rotated() {
                        rest = line.as_bytes();
                    }
                }
            }
        }
    }

    fn fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Stderr(stderr) => stderr.as_fd(),
            Self::Stdout(stdout) => stdout.as_fd(),
            Self::File(log) => log.fd(),
            Self::Journal(journal) => journal.stderr.as_fd(),
        }
    }

    /// Reopens a log file that has been rotated. Returns whether lines go to a new file from now on.
    fn reopen_if_rotated(&mut self) -> bool {
        if let Self::File(log) = self { log.reopen_if_rotated().unwrap_or(false) } else { false }
    }
}

/// Returns whether a file ends in the middle of a line, as happens if a process exits while the disk is full.
fn ends_inside_a_line(fd: BorrowedFd<'_>) -> bool {
    let last_byte = || -> io::Result<u8> {
        let mut last = *b"\n";
        let status = rustix::fs::fstat(fd)?;
        // Read the last byte through a new descriptor, because `fd` may be write-only.
        if rustix::fs::FileType::from_raw_mode(status.st_mode).is_file()
            && status.st_size > 0
            && let Some(path) = system::path_of_open_file(fd)
        {
            File::open(path)?.read_exact_at(&mut last, status.st_size.unsigned_abs() - 1)?;
        }
        Ok(last[0])
    };
    last_byte().is_ok_and(|last| last != b'\n')
}
