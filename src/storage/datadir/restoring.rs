//! The marker file of an unfinished restore. It is written before any data, and applies until the identity file exists.
//! A server refuses a directory with this marker, and the next restore may replace the data in it.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf, absolute};

use super::layout::MEMBER;
use super::unopened::is_abandoned;
use super::{DataDirPaths, Error, io_error, replace_file};
use crate::storage::access::LOST_AND_FOUND;
use crate::storage::disk::{fsync_dir, private_file};

/// The name of the file in `member/` that marks an unfinished restore. It contains the path of the WAL, which may be
/// outside `member/`.
const MARK: &str = "restoring";
/// The name of the file in `member/` that exists while authentication must still be enabled for restored users. It
/// holds a decimal number that identifies their state.
const RESTORED_USERS: &str = "restored-users";

/// A restore in progress. Its lock keeps a second restore out.
pub(crate) struct RestoreMark {
    path: PathBuf,
    /// `member/` already had files, such as the marker of an earlier restore. It is then not deleted after a failure.
    was_used: bool,
    _lock: File,
}

impl RestoreMark {
    /// Creates the directories for a restore, and the file that marks it as unfinished. Removes the data of an earlier,
    /// unfinished restore.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn set(paths: &DataDirPaths) -> Result<Self, Error> {
        paths.create()?;
        let (path, was_used) = (paths.member_dir.join(MARK), !is_empty(&paths.member_dir));
        let (is_inherited, fault) = (path.exists(), |source| io_error(&path, source));
        let file = private_file().open(&path).map_err(fault)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Error::Locked { path: paths.root.display().to_string() },
            TryLockError::Error(source) => fault(source),
        })?;
        if paths.identity().exists() {
            fs::remove_file(&path).map_err(fault)?;
            return Err(io_error(&paths.root, io::Error::other("it already holds a member")));
        }
        if is_inherited {
            remove_tree(&paths.store())?;
            if Self::covers_wal(paths) {
                Self::remove_wal(paths).map_err(|source| io_error(&paths.wal_dir, source))?;
            }
        }
        let written = marker_text(paths).and_then(|text| {
            file.set_len(0)?;
            file.write_all_at(&text, 0)?;
            file.sync_all()?;
            fsync_dir(&paths.member_dir)
        });
        written.map_err(fault)?;
        Ok(Self { path, was_used, _lock: file })
    }

    /// Returns whether everything in `member/` was created by this restore.
    pub fn owns_member_dir(&self) -> bool {
        !self.was_used
    }

    /// # Errors
    /// `Io`.
    pub fn remove(self) -> Result<(), Error> {
        fs::remove_file(&self.path).map_err(|source| io_error(&self.path, source))
    }

    /// Returns whether a restore into this data directory has started but not finished.
    pub fn is_in(root: &Path) -> bool {
        let paths = DataDirPaths::of(root, None);
        paths.member_dir.join(MARK).exists() && !paths.identity().exists()
    }

    /// Returns whether a restore may write into this data directory. It must be missing or empty, or contain only an
    /// unfinished restore or the startup state of a process that never became a member.
    pub fn is_free(root: &Path) -> bool {
        // A restore that was interrupted before it wrote its marker leaves an empty `member/`.
        let is_left_over = |entry: fs::DirEntry| {
            entry.file_name() == LOST_AND_FOUND
                || (entry.file_name() == MEMBER
                    && (Self::is_in(root) || is_empty(&entry.path()) || is_abandoned(root)))
        };
        match fs::read_dir(root) {
            Ok(mut entries) => entries.all(|entry| entry.is_ok_and(is_left_over)),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Returns whether a restore may write into the WAL directory. It must be missing, an empty volume, or left over
    /// from an unfinished restore.
    pub fn is_wal_free(paths: &DataDirPaths) -> bool {
        let is_fresh = |mut entries: fs::ReadDir| {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND))
        };
        !paths.wal_dir.exists() || fs::read_dir(&paths.wal_dir).is_ok_and(is_fresh) || Self::covers_wal(paths)
    }

    /// Removes the WAL files that a restore has written. The directory stays, because it may be a mount point.
    pub fn remove_wal(paths: &DataDirPaths) -> io::Result<()> {
        let entries = match fs::read_dir(&paths.wal_dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Returns whether the WAL directory belongs to the unfinished restore of this data directory.
    fn covers_wal(paths: &DataDirPaths) -> bool {
        let is_named = || Ok::<_, io::Error>(fs::read(paths.member_dir.join(MARK))? == marker_text(paths)?);
        Self::is_in(&paths.root)
            && (paths.wal_dir.starts_with(&paths.member_dir) || is_named().unwrap_or(false))
    }

    /// Refuses to start a server on a data directory with an unfinished restore.
    pub(super) fn check(root: &Path) -> Result<(), Error> {
        if Self::is_in(root) {
            let why =
                "a restore into it has not finished; run the restore again, or delete member/ to start empty";
            return Err(io_error(root, io::Error::other(why)));
        }
        Ok(())
    }
}

impl DataDirPaths {
    /// Returns the number that `record_restored_users` has stored, if any.
    pub(crate) fn restored_users(&self) -> Result<Option<u64>, Error> {
        let path = self.member_dir.join(RESTORED_USERS);
        let read = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.and_then(|text| text.trim().parse().map_err(io::Error::other)),
        };
        read.map(Some).map_err(|source| io_error(&path, source))
    }

    /// Durably records that authentication must still be enabled for the restored users that `state` identifies.
    pub(crate) fn record_restored_users(&self, state: u64) -> Result<(), Error> {
        replace_file(&self.member_dir, &format!("{RESTORED_USERS}.new"), RESTORED_USERS, &state.to_string())
            .map_err(|source| io_error(&self.member_dir.join(RESTORED_USERS), source))
    }

    pub(crate) fn forget_restored_users(&self) -> Result<(), Error> {
        let path = self.member_dir.join(RESTORED_USERS);
        fs::remove_file(&path).map_err(|source| io_error(&path, source))
    }
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

fn marker_text(paths: &DataDirPaths) -> io::Result<Vec<u8>> {
    Ok(absolute(&paths.wal_dir)?.into_os_string().into_encoded_bytes())
}

fn remove_tree(dir: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(dir) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(io_error(dir, source)),
        _ => Ok(()),
    }
}
