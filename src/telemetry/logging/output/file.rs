//! A log file. It is reopened after an external tool rotates it, and it rotates itself if rotation is configured.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::rotation::Rotation;
use crate::config::RotationConfig;

const OWNER_ONLY: u32 = 0o600;
/// The pause before retrying a failed rotation. Lines go to the old file in the meantime.
const ROTATION_PAUSE: Duration = Duration::from_secs(60);
/// The number of bytes that `last_line` reads from the end of the file.
const TAIL_BYTES: u64 = 4 << 10;

/// Who may read a log file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileAccess {
    /// An existing file keeps its permissions.
    Standard,
    /// Only the owner has access. The permissions of an existing file are restricted accordingly.
    Owner,
}

pub struct LogFile {
    path: PathBuf,
    file: File,
    access: FileAccess,
    /// The mode of a new file, before the umask.
    mode: u32,
    bytes: u64,
    rotation: Option<Rotation>,
    rotation_failed: Option<Instant>,
}

impl LogFile {
    /// # Errors
    /// If the file cannot be opened or created.
    pub(crate) fn open(
        path: &Path,
        access: FileAccess,
        rotation: Option<RotationConfig>,
    ) -> io::Result<Self> {
        // As in etcd, enabling rotation creates the directory, and makes new files accessible only to their owner.
        if let Some(dir) = path.parent().filter(|_| rotation.is_some()) {
            fs::create_dir_all(dir)?;
        }
        let mode = if access == FileAccess::Owner || rotation.is_some() { OWNER_ONLY } else { 0o666 };
        let file = open(path, access, mode)?;
        let rotation = rotation.map(|config| Rotation::start(path, config)).transpose()?;
        let bytes = file.metadata()?.len();
        Ok(Self { path: path.to_owned(), file, access, mode, bytes, rotation, rotation_failed: None })
    }

    /// Returns the file's last line, or only its last 4 KiB (`TAIL_BYTES`) if it is longer. Returns `None` if the file
    /// is empty, unreadable or not a regular file.
    pub fn last_line(&self) -> Option<String> {
        let metadata = self.file.metadata().ok().filter(fs::Metadata::is_file)?;
        let (mut file, mut tail) = (File::open(&self.path).ok()?, Vec::new());
        file.seek(SeekFrom::Start(metadata.len().saturating_sub(TAIL_BYTES))).ok()?;
        file.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
        String::from_utf8_lossy(&tail).lines().next_back().map(str::to_owned)
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Reopens the path if, after a rotation, it refers to a different file or to none. Returns whether it was
    /// reopened.
    ///
    /// # Errors
    /// If the path cannot be opened. Lines then still go to the old file.
    pub(super) fn reopen_if_rotated(&mut self) -> io::Result<bool> {
        let file_id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let is_moved = fs::metadata(&self.path).map(file_id).ok() != self.file.metadata().map(file_id).ok();
        if is_moved {
            self.file = open(&self.path, self.access, self.mode)?;
        }
        // Refresh the size in any case, because an external tool may have truncated the file.
        self.bytes = self.file.metadata().map_or(0, |metadata| metadata.len());
        Ok(is_moved)
    }

    /// Returns whether the open file has been unlinked. Lines written to it would be silently lost.
    pub(super) fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.nlink() == 0)
    }

    /// Accounts for a line that is about to be written, and first rotates the file if the line would make it too large.
    pub(super) fn prepare_write(&mut self, line_bytes: usize) {
        if let Err(error) = self.rotate_before(line_bytes as u64) {
            tracing::warn!(file = %self.path.display(), %error, "cannot rotate a log file");
            self.rotation_failed = Some(Instant::now());
        }
        self.bytes += line_bytes as u64;
    }

    fn rotate_before(&mut self, line_bytes: u64) -> io::Result<()> {
        if let Some(rotation) = &self.rotation
            && self.bytes > 0
            && self.bytes + line_bytes > rotation.max_bytes()
            && self.rotation_failed.is_none_or(|failed| failed.elapsed() > ROTATION_PAUSE)
        {
            self.mode = rotation.move_aside()?;
            // If reopening fails, return before rotated files are cleaned up, because the old file is then still in use
            // and must not be compressed.
            self.reopen_if_rotated()?;
            self.rotation.iter().for_each(Rotation::clean_up);
        }
        Ok(())
    }
}

fn open(path: &Path, access: FileAccess, mode: u32) -> io::Result<File> {
    // Open a named pipe for reading as well, because opening it only for writing blocks until there is a reader.
    let is_pipe = fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo());
    let file = File::options().create(true).append(true).read(is_pipe).mode(mode).open(path)?;
    let metadata = file.metadata()?;
    if access == FileAccess::Owner && metadata.is_file() && metadata.mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(OWNER_ONLY)).map_err(|error| {
            io::Error::other(format!(
                "other users have access to it, and its mode cannot be changed: {error}"
            ))
        })?;
    }
    Ok(file)
}
