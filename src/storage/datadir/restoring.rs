//! The mark of a restore that has not finished. It is written before any data, and counts until the identity exists.
//! A server refuses a directory with it, and the next restore may replace that directory's data.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf, absolute};

use super::layout::MEMBER;
use super::vacancy::is_abandoned;
use super::{Error, Places, io_error};
use crate::storage::access::LOST_AND_FOUND;
use crate::storage::disk::{private_file, sync_names};

/// The file in `member/`. It contains the path of the log, which may be outside.
const MARK: &str = "restoring";

/// A restore in progress. Its lock keeps a second one out.
pub(crate) struct RestoreMark {
    path: PathBuf,
    /// `member/` had files before, such as the mark of an earlier restore. It then stays after a failure.
    was_used: bool,
    _lock: File,
}

impl RestoreMark {
    /// Creates the folders and the mark. Removes the data of an unfinished restore.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn set(places: &Places) -> Result<Self, Error> {
        places.create()?;
        let (path, was_used) = (places.home.join(MARK), !is_empty(&places.home));
        let (is_inherited, fault) = (path.exists(), |source| io_error(&path, source));
        let file = private_file().open(&path).map_err(fault)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Error::Locked { path: places.root.display().to_string() },
            TryLockError::Error(source) => fault(source),
        })?;
        if places.identity().exists() {
            fs::remove_file(&path).map_err(fault)?;
            return Err(io_error(&places.root, io::Error::other("it already holds a member")));
        }
        if is_inherited {
            remove_folder(&places.store())?;
            if Self::covers_log(places) {
                Self::remove_log(places).map_err(|source| io_error(&places.log, source))?;
            }
        }
        let written = text_of(places).and_then(|text| {
            file.set_len(0)?;
            file.write_all_at(&text, 0)?;
            file.sync_all()?;
            sync_names(&places.home)
        });
        written.map_err(fault)?;
        Ok(Self { path, was_used, _lock: file })
    }

    /// Whether all that is in `member/` comes from this restore.
    pub fn owns_folder(&self) -> bool {
        !self.was_used
    }

    /// # Errors
    /// `Io`.
    pub fn remove(self) -> Result<(), Error> {
        fs::remove_file(&self.path).map_err(|source| io_error(&self.path, source))
    }

    /// Whether a restore into this data directory has begun and not finished.
    pub fn is_in(root: &Path) -> bool {
        let places = Places::of(root, None);
        places.home.join(MARK).exists() && !places.identity().exists()
    }

    /// Whether a restore may write into this data directory: it is missing or empty, or has only an unfinished restore,
    /// or the notes of a member that has waited for a cluster.
    pub fn is_free(root: &Path) -> bool {
        // A restore that ended before its mark has left an empty `member/`.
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

    /// Whether a restore may write into the folder of the log: it is missing, a fresh volume, or left by an unfinished
    /// restore.
    pub fn is_log_free(places: &Places) -> bool {
        let is_fresh = |mut entries: fs::ReadDir| {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND))
        };
        !places.log.exists() || fs::read_dir(&places.log).is_ok_and(is_fresh) || Self::covers_log(places)
    }

    /// Removes the log that a restore has written. Its folder stays, because it may be a volume.
    pub fn remove_log(places: &Places) -> io::Result<()> {
        let entries = match fs::read_dir(&places.log) {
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

    /// Whether the folder of the log was made by the unfinished restore of this data directory.
    fn covers_log(places: &Places) -> bool {
        let is_named = || Ok::<_, io::Error>(fs::read(places.home.join(MARK))? == text_of(places)?);
        Self::is_in(&places.root) && (places.log.starts_with(&places.home) || is_named().unwrap_or(false))
    }

    /// Refuses the start of a server on an unfinished restore.
    pub(super) fn check(root: &Path) -> Result<(), Error> {
        if Self::is_in(root) {
            let why =
                "a restore into it has not finished; run the restore again, or delete member/ to start empty";
            return Err(io_error(root, io::Error::other(why)));
        }
        Ok(())
    }
}

fn is_empty(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none())
}

fn text_of(places: &Places) -> io::Result<Vec<u8>> {
    Ok(absolute(&places.log)?.into_os_string().into_encoded_bytes())
}

fn remove_folder(folder: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(folder) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(io_error(folder, source)),
        _ => Ok(()),
    }
}
