//! The private folder of a copy, below `$TMPDIR`. It holds the data directory and the socket, and its mode is all that
//! keeps other users out.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::super::{Error, Unfinished};
use crate::tools::{table, terminal};

const PREFIX: &str = "decklog-open-";
const DATA: &str = "data";
const SOCKET: &str = "socket";
/// The limit of Linux.
const MAX_SOCKET_PATH_BYTES: usize = 107;
/// The space that an empty member reserves for its log and its store.
const RESERVED_BYTES: u64 = 200_000_000;

/// Dropping it deletes the folder, and so does a signal.
pub(super) struct CopyFolder {
    path: PathBuf,
    /// Tells other runs that the folder is in use. The system releases it even after `kill -9`.
    _lock: File,
    unfinished: Unfinished,
}

impl CopyFolder {
    pub fn create() -> Result<Self, Error> {
        let parent = std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).unwrap_or("/tmp".into());
        let parent = std::path::absolute(parent).map_err(Error::Runtime)?;
        let refusal = |why: &str| Error::Temporary(parent.clone(), why.to_owned());
        let path = parent.join(format!("{PREFIX}{:012x}", rand::random::<u64>() >> 16));
        if path.join(SOCKET).as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            return Err(refusal("its path is too long for a socket"));
        }
        // The path becomes a part of a URL, of a list of endpoints, and of a line for the shell.
        if !path.to_string_lossy().chars().all(|letter| letter.is_alphanumeric() || "/._-+@".contains(letter))
        {
            return Err(refusal("its path has characters that the URL of a socket cannot have"));
        }
        name_abandoned_copies(&parent);
        Self::create_at(path).map_err(|error| refusal(&error.to_string()))
    }

    pub fn data_dir(&self) -> PathBuf {
        self.path.join(DATA)
    }

    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.path.join(SOCKET).display())
    }

    /// Refuses a copy whose keys and values would fill the disk, which a member of production may use, too.
    pub fn check_space(&self, pair_bytes: u64) -> Result<(), Error> {
        let needed = pair_bytes + pair_bytes / 10 + RESERVED_BYTES;
        // Some file systems do not report their size.
        let disk = rustix::fs::statvfs(&self.path).ok().filter(|disk| disk.f_blocks > 0);
        let free = disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        if free >= needed {
            return Ok(());
        }
        let why = format!("it has {} free, and the copy needs {}", table::size(free), table::size(needed));
        Err(Error::Temporary(self.path.with_file_name(""), why))
    }

    fn create_at(path: PathBuf) -> io::Result<Self> {
        let unfinished = Unfinished::at(&path)?;
        DirBuilder::new().mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        // On a file system without such locks, other runs cannot get one either, and name nothing.
        lock.lock().unwrap_or_default();
        Ok(Self { path, _lock: lock, unfinished })
    }
}

impl Drop for CopyFolder {
    fn drop(&mut self) {
        self.unfinished.remove();
    }
}

/// A run locks its folder before it writes data. So a folder with data and without a lock belongs to no run.
fn name_abandoned_copies(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && path.join(DATA).exists()
            && File::open(&path).is_ok_and(|folder| folder.try_lock_shared().is_ok())
        {
            terminal::print_error(&format!(
                "Warning: an earlier run has left an unencrypted copy in {path:?}; delete that folder."
            ));
        }
    }
}
