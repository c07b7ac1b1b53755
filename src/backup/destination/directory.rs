//! A backup target in a directory, which several machines may share. A file gets its final name only after it has been
//! completely written and fsynced.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::mounts::missing_mount;
use crate::backup::{Error, ObjectDefect, PROBE, names};
use crate::storage::disk::{fsync_parent, make_directory, private_file};

/// The root directory of a backup. Its methods are documented on `ArchiveTarget`.
pub(in crate::backup) struct BackupDirectory(pub PathBuf);

impl BackupDirectory {
    pub fn create(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        let path = self.0.join(name);
        // Check for an existing object before writing, so that a full disk cannot turn `Exists` into an I/O error.
        if self.exists(name)? {
            return Err(Error::Exists(name.to_owned()));
        }
        // The probe object, which tests exclusive creation, is the first file that a member writes. Before creating it,
        // list the backup's root directory, which fails if its volume is known not to be mounted.
        if name == PROBE {
            self.children("")?;
        }
        if let Some(directory) = path.parent().filter(|directory| !directory.is_dir()) {
            make_directory(directory).map_err(io_error_at(directory))?;
        }
        let temp_path = path.with_extension(format!("{:016x}.part", rand::random::<u64>()));
        let written = private_file().create_new(true).open(&temp_path).and_then(|mut file| {
            file.write_all(content)?;
            file.sync_all()
        });
        let published = written.and_then(|()| publish_exclusively(&temp_path, &path));
        let removed = unless_missing(fs::remove_file(&temp_path));
        match published {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(Error::Exists(name.to_owned())),
            published => published.and(removed).and_then(|_| fsync_parent(&path)).map_err(io_error_at(&path)),
        }
    }

    pub fn get(&self, name: &str) -> Result<Bytes, Error> {
        let path = self.0.join(name);
        let content = unless_missing(fs::read(&path)).map_err(|error| self.unreadable(name, error))?;
        content.map(Bytes::from).ok_or_else(|| ObjectDefect::Missing.at(name))
    }

    pub fn exists(&self, name: &str) -> Result<bool, Error> {
        let path = self.0.join(name);
        path.try_exists().map_err(io_error_at(&path))
    }

    /// Lists a directory within the backup. Listing the backup's root fails if it has no `timeline-N` subdirectory and
    /// its volume is known not to be mounted.
    pub fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        let (path, failed) = (self.0.join(name), |error| self.unreadable(name, error));
        let entries = unless_missing(fs::read_dir(&path)).map_err(failed)?.into_iter().flatten();
        let children = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let children: Vec<String> = children.collect::<io::Result<_>>().map_err(failed)?;
        if name.is_empty()
            && names::timelines(&children).is_empty()
            && let Some(reason) = missing_mount(&self.0)
        {
            return Err(io_error_at(&self.0)(io::Error::other(reason)));
        }
        Ok(children)
    }

    pub fn remove(&self, name: &str, children: &[String]) -> Result<(), Error> {
        let directory = self.0.join(name);
        for path in children.iter().map(|child| directory.join(child)) {
            unless_missing(fs::remove_file(&path)).map_err(io_error_at(&path))?;
        }
        match unless_missing(fs::remove_dir(&directory)) {
            // POSIX allows either error for a directory that is not empty.
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists) => {
                sync_removals(&directory)
            }
            removed => removed.map(drop),
        }
        .map_err(io_error_at(&directory))
    }

    /// Classifies a read error. It counts as a defect of the object only if the backup's root directory is readable,
    /// and as a failure of the target if not.
    fn unreadable(&self, name: &str, error: io::Error) -> Error {
        match !name.is_empty() && fs::read_dir(&self.0).is_ok() {
            true => ObjectDefect::Unreadable(error.to_string()).at(name),
            false => io_error_at(&self.0.join(name))(error),
        }
    }
}

/// Gives the file at `temp_path` the name `path`, and fails if that name is taken. On NFS only a hard link can do this,
/// while file systems without hard links need a non-replacing rename.
fn publish_exclusively(temp_path: &Path, path: &Path) -> io::Result<()> {
    match fs::hard_link(temp_path, path) {
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => {
            Ok(renameat_with(CWD, temp_path, CWD, path, RenameFlags::NOREPLACE)?)
        }
        linked => linked,
    }
}

/// Fsyncs a directory, so that file removals keep their order across a power failure. Some network shares cannot fsync
/// a directory, which is not treated as an error.
fn sync_removals(directory: &Path) -> io::Result<()> {
    match fs::File::open(directory)?.sync_all() {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn io_error_at(path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::Io { path: path.display().to_string(), source }
}
