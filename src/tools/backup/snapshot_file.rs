//! A snapshot file, or the database of a stopped etcd, as the source of `decklog open` and `decklog restore --into`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Error;
use crate::backup::PROBE;
use crate::config::BackupLocation;
use crate::state::etcd_files::{self, Restore};
use crate::tools::{terminal, utl};

const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// A file whose digest is right, if it has one.
pub(super) struct SnapshotFile {
    pub state: Restore,
    /// Keeps etcd from changing its database while that is read.
    _lock: Option<File>,
}

impl SnapshotFile {
    /// The file that a location means, or `None` for a continuous backup.
    pub fn path_in(location: &BackupLocation) -> Result<Option<PathBuf>, Error> {
        let BackupLocation::Folder(path) = location else { return Ok(None) };
        if !path.metadata().map_err(|error| Error::Io(path.clone(), error))?.is_dir() {
            return Ok(Some(path.clone()));
        }
        // A member may keep its backup in its data directory.
        if path.join(PROBE).exists() {
            return Ok(None);
        }
        if utl::is_of_decklog(path) {
            return Err(Error::DataDirectory(path.clone()));
        }
        Ok(Some(path.join("member/snap/db")).filter(|database| database.exists()))
    }

    pub fn open(path: &Path) -> Result<Self, Error> {
        let lock = utl::lock(path, LOCK_TIMEOUT)?;
        // Together, both read the disk once. A wrong digest explains any other error.
        let (checked, state) = std::thread::scope(|threads| {
            let opening = threads.spawn(|| Restore::open(path, None));
            let checked = utl::check_file(path);
            let _spinner = terminal::spinner(format!("reading {}", path.display()));
            (checked, opening.join().expect("reading a file does not panic"))
        });
        match checked {
            Err(etcd_files::Error::WrongDigest { .. }) => return Err(Error::WrongDigest(path.to_owned())),
            Err(etcd_files::Error::NoDigest) if state.is_ok() => {
                terminal::print_error(&format!(
                    "Warning: {} has no digest, so damage may go unnoticed. If it is from a data directory, etcd's \
                     log may have newer writes.",
                    path.display()
                ));
            }
            Err(etcd_files::Error::NoDigest) | Ok(()) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(Self { state: state?, _lock: lock })
    }
}
