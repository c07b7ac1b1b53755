//! A log file. It follows a rotation by another program, and rotates itself if that is configured.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::rotation::Rotation;
use crate::config::RotationConfig;

const OWNER_ONLY: u32 = 0o600;
/// The pause after a rotation has failed. Lines go to the old file meanwhile.
const ROTATION_PAUSE: Duration = Duration::from_secs(60);
/// `last_line` reads this many bytes.
const TAIL_BYTES: u64 = 4 << 10;

/// The users that may read a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileAccess {
    /// An existing file keeps its mode.
    Standard,
    /// Also an existing file is closed to all others.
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
    /// When it cannot be opened or made.
    pub(crate) fn open(
        path: &Path,
        access: FileAccess,
        rotation: Option<RotationConfig>,
    ) -> io::Result<Self> {
        // As in etcd, rotation makes the folder, and a new file is private.
        if let Some(dir) = path.parent().filter(|_| rotation.is_some()) {
            fs::create_dir_all(dir)?;
        }
        let mode = if access == FileAccess::Owner || rotation.is_some() { OWNER_ONLY } else { 0o666 };
        let file = open(path, access, mode)?;
        let rotation = rotation.map(|config| Rotation::start(path, config)).transpose()?;
        let bytes = file.metadata()?.len();
        Ok(Self { path: path.to_owned(), file, access, mode, bytes, rotation, rotation_failed: None })
    }

    /// The last line, or its end if it is long. `None` if the file is empty or cannot be read again.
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

    /// Opens the path again when it names another file, or none, after a rotation. Returns whether it did.
    ///
    /// # Errors
    /// The path cannot be opened. Lines still go to the old file.
    pub(super) fn reopen_if_rotated(&mut self) -> io::Result<bool> {
        let file_id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let is_moved = fs::metadata(&self.path).map(file_id).ok() != self.file.metadata().map(file_id).ok();
        if is_moved {
            self.file = open(&self.path, self.access, self.mode)?;
        }
        // Another program may also have truncated the file.
        self.bytes = self.file.metadata().map_or(0, |metadata| metadata.len());
        Ok(is_moved)
    }

    /// Whether the open file has no name any more. Its lines would be lost without a trace.
    pub(super) fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.nlink() == 0)
    }

    /// Counts a line that will be written. Rotates the file first if it would become too large.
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
            // After an error the old file is still in use, and must not be compressed.
            self.reopen_if_rotated()?;
            self.rotation.iter().for_each(Rotation::clean_up);
        }
        Ok(())
    }
}

fn open(path: &Path, access: FileAccess, mode: u32) -> io::Result<File> {
    // Opening a named pipe waits for a reader, unless it is opened for reading, too.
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
