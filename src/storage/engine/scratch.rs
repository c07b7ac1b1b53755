//! Scratch copies of a database. sled cannot open files without rewriting them, and after a damaged record it erases
//! the later ones. So the daily verification opens such a copy, and so does a start without room for a `candidate`.
//!
//! The copy of the large file has no name, and is in memory if it fits. It then needs no disk space and no sync, and
//! ends with the process. A private folder has a link to it, and copies of the small files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, memfd_create};

use super::super::device::{ReadFrom, SourceFile, read_or_damage};
use super::super::disk::{io_error, private_file};
use super::super::{Error, available_memory};
use super::database::is_unfinished;
use super::disk_space::{NEARLY_FULL_BYTES, check_available};
use crate::base::memory;

/// A copy may take one byte in this many of the memory. A larger one goes to the disk of the store.
const MEMORY_SHARE: u64 = 8;
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// Dropping it frees the copy.
pub(super) struct ScratchCopy {
    pub folder: PathBuf,
    file: File,
}

impl ScratchCopy {
    /// Copies the database in `path`, which nobody may write meanwhile.
    ///
    /// # Errors
    /// `Damaged` if it is unreadable. Other errors say nothing about the database.
    pub fn of(path: &Path, from: ReadFrom, on_progress: &dyn Fn()) -> Result<Self, Error> {
        let source = SourceFile::open(&path.join("db"), from)?;
        let length = source.length()?;
        let file = nameless_file(path, length)?;
        let copy = Self { folder: make_folder(path).map_err(|source| io_error(path, source))?, file };
        let failed = |source| io_error(&copy.folder, source);
        copy_large_file(&source, (&copy.file, &copy.folder), on_progress)?;
        symlink(format!("/proc/self/fd/{}", copy.file.as_raw_fd()), copy.folder.join("db"))
            .map_err(failed)?;
        copy_small_files(path, &copy.folder, from)?;
        Ok(copy)
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        // The threads of sled may keep the file open for a while.
        if let Err(error) = self.file.set_len(0).and(remove_folder(&self.folder)) {
            tracing::warn!(%error, path = %self.folder.display(), "cannot remove a scratch copy");
        }
    }
}

/// An empty file with room for `bytes`.
fn nameless_file(database: &Path, bytes: u64) -> Result<File, Error> {
    let path = database.with_file_name("scratch");
    let created =
        if bytes <= memory::limit().map_or_else(available_memory, |limit| limit as u64) / MEMORY_SHARE {
            memfd_create("scratch", MemfdFlags::CLOEXEC).map(File::from).map_err(io::Error::from)
        } else {
            check_available(database, bytes + NEARLY_FULL_BYTES)?;
            private_file().truncate(true).open(&path).and_then(|file| fs::remove_file(&path).map(|()| file))
        };
    created.map_err(|source| io_error(&path, source))
}

/// Also removes the folders that killed processes have left for this store.
fn make_folder(database: &Path) -> io::Result<PathBuf> {
    let store = database.parent().unwrap_or(database);
    let found = fs::metadata(store)?;
    let prefix = format!("decklog-scratch-{:x}-{:x}-", found.dev(), found.ino());
    let make_in = |parent: &Path| -> io::Result<PathBuf> {
        for entry in fs::read_dir(parent)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                remove_folder(&entry.path())?;
            }
        }
        let folder = parent.join(format!("{prefix}{:x}", rand::random::<u64>()));
        DirBuilder::new().mode(0o700).create(&folder).map(|()| folder)
    };
    make_in(Path::new("/dev/shm")).or_else(|_unusable| make_in(store))
}

fn remove_folder(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(super) fn copy_large_file(
    source: &SourceFile,
    (file, folder): (&File, &Path),
    on_progress: &dyn Fn(),
) -> Result<(), Error> {
    for offset in (0..source.length()?).step_by(PIECE_BYTES) {
        file.write_all_at(&source.read(offset, PIECE_BYTES)?, offset)
            .map_err(|source| io_error(folder, source))?;
        on_progress();
    }
    Ok(())
}

pub(super) fn copy_small_files(folder: &Path, to: &Path, from: ReadFrom) -> Result<(), Error> {
    for entry in fs::read_dir(folder).map_err(|source| io_error(folder, source))? {
        let name = entry.map_err(|source| io_error(folder, source))?.file_name();
        let (path, target) = (folder.join(&name), to.join(&name));
        let failed = |source| io_error(&target, source);
        if name == "blobs" {
            fs::create_dir(&target).map_err(failed)?;
            copy_small_files(&path, &target, from)?;
        } else if name != "db"
            && !is_unfinished(&path)
            && read_or_damage(&path, || path.metadata())?.is_file()
        {
            fs::write(&target, SourceFile::open(&path, from)?.read_all()?).map_err(failed)?;
        }
    }
    Ok(())
}
