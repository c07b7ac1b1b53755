//! A snapshot file, plain or packed, or the database of a stopped etcd, as the source of `decklog open` and `decklog restore --into`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use super::Error;
use super::packed::{FileKind, Unpacked};
use crate::backup::PROBE;
use crate::config::BackupLocation;
use crate::state::etcd_files::{self, Restore};
use crate::tools::{terminal, utl};

const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Args, Clone, Copy)]
pub(super) struct EntryChoice {
    /// Snapshot to use if the archive contains several. Omit this flag to list them.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    entry: Option<u32>,
}

/// A file whose digest is right, if it has one.
pub(super) struct SnapshotFile {
    pub state: Restore,
    /// For the user.
    pub name: String,
    /// Keeps etcd from changing its database while that is read.
    _lock: Option<File>,
    _unpacked: Option<Unpacked>,
}

impl EntryChoice {
    /// For a source that is not packed.
    pub fn reject_if_set(self, source: impl ToString) -> Result<(), Error> {
        self.entry.map_or(Ok(()), |_| Err(Error::NoArchive(source.to_string())))
    }
}

impl SnapshotFile {
    /// The file that a location means, or `None` for a continuous backup.
    pub fn path_in(location: &BackupLocation) -> Result<Option<PathBuf>, Error> {
        let BackupLocation::Directory(path) = location else { return Ok(None) };
        if !path.metadata().map_err(|error| Error::Io(path.clone(), error))?.is_dir() {
            return Ok(Some(path.clone()));
        }
        // A member may keep its backup in its data directory.
        if path.join(PROBE).exists() {
            return Ok(None);
        }
        if utl::is_decklog_dir(path) {
            return Err(Error::DataDirectory(path.clone()));
        }
        Ok(Some(path.join("member/snap/db")).filter(|database| database.exists()))
    }

    pub fn open(path: &Path, choice: EntryChoice) -> Result<Self, Error> {
        let unpacked = Unpacked::of(path, choice.entry.map(|number| number as usize))?;
        let (path, name) = match &unpacked {
            Some(unpacked) => (unpacked.path.as_path(), unpacked.name.clone()),
            None => choice.reject_if_set(path.display()).map(|()| (path, path.display().to_string()))?,
        };
        let lock = utl::lock(path, LOCK_TIMEOUT)?;
        // Together, both read the disk once. A wrong digest explains any other error.
        let (checked, state) = std::thread::scope(|threads| {
            let opening = threads.spawn(|| Restore::open(path, None));
            let checked = utl::check_file(path);
            let _spinner = terminal::spinner(format!("reading {name}"));
            (checked, opening.join().expect("reading a file does not panic"))
        });
        // The path of an unpacked file means nothing to the user.
        let with_name = |error| match error {
            etcd_files::Error::Damaged { detail, .. } => {
                etcd_files::Error::Damaged { path: name.clone(), detail }
            }
            error => error,
        };
        match checked {
            Err(etcd_files::Error::WrongDigest { .. }) => return Err(Error::WrongDigest(name)),
            Err(etcd_files::Error::NoDigest) if state.is_ok() => {
                terminal::print_error(&format!(
                    "Warning: {name} has no digest, so corruption may go undetected. If it was copied from a \
                     data directory, etcd's WAL may contain newer writes."
                ));
            }
            Err(etcd_files::Error::NoDigest) | Ok(()) => {}
            Err(error) => return Err(with_name(error).into()),
        }
        Ok(Self { state: state.map_err(with_name)?, name, _lock: lock, _unpacked: unpacked })
    }
}

/// The error for a location without a timeline. It may be a folder of snapshots, or etcd's `member` or `member/snap`.
pub(super) fn no_backup_error(location: &BackupLocation) -> Error {
    let BackupLocation::Directory(directory) = location else { return Error::Empty(location.clone()) };
    let entries =
        [directory.read_dir(), directory.join("snap").read_dir()].into_iter().flatten().flatten().flatten();
    let files = entries.filter_map(|entry| {
        // OpenShift saves an archive of other files next to each snapshot.
        let is_plain = matches!(FileKind::of_file(&entry.path())?, FileKind::Snapshot(_));
        Some((is_plain, entry.metadata().ok()?.modified().ok()?, entry.path()))
    });
    files.max().map_or(Error::Empty(location.clone()), |(.., newest)| {
        Error::SnapshotDirectory(
            directory.clone(),
            super::escape_bytes(newest.as_os_str().as_encoded_bytes()),
        )
    })
}
