//! Scratch copies of a database. sled cannot open files without rewriting them, and after a damaged record it erases
//! the later ones. So the daily verification opens such a copy, and so does a start without room for a `candidate`.
//!
//! The copy of the large file has no name, and is in memory if it fits. It then needs no disk space and no sync, and
//! ends with the process. A private folder has a link to it, and copies of the small files. Only Linux has such
//! links, so elsewhere the large file is in that folder, too.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::super::device::{ReadFrom, SourceFile, read_with_retries};
use super::super::disk::{io_error, private_file};
use super::super::{Error, available_memory};
use super::database::is_unfinished;
use super::disk_space::{NEARLY_FULL_BYTES, check_available};
use crate::base::{memory, system};

/// A copy may take one byte in this many of the memory. A larger one goes to the disk of the store.
const MEMORY_DIVISOR: u64 = 8;
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// Dropping it frees the copy.
pub(super) struct ScratchCopy {
    pub directory: PathBuf,
    file: File,
}

impl ScratchCopy {
    /// Copies the database in `path`, which nobody may write meanwhile.
    ///
    /// # Errors
    /// `Damaged` if it is unreadable. Other errors say nothing about the database.
    pub fn create(path: &Path, from: ReadFrom, on_progress: &dyn Fn()) -> Result<Self, Error> {
        let source = SourceFile::open(&path.join("db"), from)?;
        let length = source.length()?;
        let in_memory = fits_in_memory(length).then(|| system::memory_file("scratch")).flatten();
        if in_memory.is_none() {
            check_available(path, length + NEARLY_FULL_BYTES)?;
        }
        let directory = make_scratch_dir(path).map_err(|source| io_error(path, source))?;
        let (link, on_disk) = (directory.join("db"), path.with_file_name("scratch"));
        let created = match in_memory {
            Some(created) => created.and_then(|file| link_to(&file, &link).map(|_| file)),
            None => file_on_disk(&on_disk, &link),
        };
        let file = created.map_err(|source| {
            remove_scratch_dir(&directory).unwrap_or_default();
            io_error(&on_disk, source)
        })?;
        let copy = Self { directory, file };
        copy_main_file(&source, (&copy.file, &copy.directory), on_progress)?;
        copy_small_files(path, &copy.directory, from)?;
        Ok(copy)
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        // The threads of sled may keep the file open for a while.
        if let Err(error) = self.file.set_len(0).and(remove_scratch_dir(&self.directory)) {
            tracing::warn!(%error, path = %self.directory.display(), "cannot remove a scratch copy");
        }
    }
}

fn fits_in_memory(bytes: u64) -> bool {
    bytes <= memory::limit().map_or_else(available_memory, |limit| limit as u64) / MEMORY_DIVISOR
}

/// Creates an empty file on the file system of `path`, which then is reached only by `link`.
fn file_on_disk(path: &Path, link: &Path) -> io::Result<File> {
    let file = private_file().truncate(true).open(path)?;
    if link_to(&file, link)? { fs::remove_file(path) } else { fs::rename(path, link) }?;
    Ok(file)
}

/// Returns `false` if the system has no links to open files.
fn link_to(file: &File, link: &Path) -> io::Result<bool> {
    system::path_of_open_file(file.as_fd()).map_or(Ok(false), |target| symlink(target, link).map(|()| true))
}

/// Also removes the folders that killed processes have left for this store.
fn make_scratch_dir(database: &Path) -> io::Result<PathBuf> {
    let store = database.parent().unwrap_or(database);
    let metadata = fs::metadata(store)?;
    let prefix = format!("decklog-scratch-{:x}-{:x}-", metadata.dev(), metadata.ino());
    let make_in = |parent: &Path| -> io::Result<PathBuf> {
        for entry in fs::read_dir(parent)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                remove_scratch_dir(&entry.path())?;
            }
        }
        let directory = parent.join(format!("{prefix}{:x}", rand::random::<u64>()));
        DirBuilder::new().mode(0o700).create(&directory).map(|()| directory)
    };
    system::MEMORY_DIR.and_then(|parent| make_in(Path::new(parent)).ok()).map_or_else(|| make_in(store), Ok)
}

fn remove_scratch_dir(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(super) fn copy_main_file(
    source: &SourceFile,
    (file, directory): (&File, &Path),
    on_progress: &dyn Fn(),
) -> Result<(), Error> {
    for offset in (0..source.length()?).step_by(CHUNK_BYTES) {
        file.write_all_at(&source.read(offset, CHUNK_BYTES)?, offset)
            .map_err(|source| io_error(directory, source))?;
        on_progress();
    }
    Ok(())
}

pub(super) fn copy_small_files(directory: &Path, to: &Path, from: ReadFrom) -> Result<(), Error> {
    for entry in fs::read_dir(directory).map_err(|source| io_error(directory, source))? {
        let name = entry.map_err(|source| io_error(directory, source))?.file_name();
        let (path, target) = (directory.join(&name), to.join(&name));
        let failed = |source| io_error(&target, source);
        if name == "blobs" {
            fs::create_dir(&target).map_err(failed)?;
            copy_small_files(&path, &target, from)?;
        } else if name != "db"
            && !is_unfinished(&path)
            && read_with_retries(&path, || path.metadata())?.is_file()
        {
            fs::write(&target, SourceFile::open(&path, from)?.read_all()?).map_err(failed)?;
        }
    }
    Ok(())
}
