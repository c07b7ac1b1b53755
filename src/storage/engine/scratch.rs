//! Makes *scratch* copies: temporary copies of a database, used to verify it. sled cannot open files without rewriting
//! them, and erases everything after a corrupt record. The daily verification therefore opens a scratch copy, and so
//! does a startup that has no disk space for a `candidate`.
//!
//! The copy of sled's main file is anonymous, and is in memory if it fits. It then needs no disk space or fsync, and
//! disappears when the process exits. A private directory holds a symbolic link to it, and copies of sled's small
//! files. Only Linux can link to an open file, so on other systems the main file is stored in that directory too.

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

/// A copy is kept in memory if it is at most the memory limit divided by this number. A larger one goes to the store's
/// disk.
const MEMORY_DIVISOR: u64 = 8;
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// A temporary copy of a database. Dropping it frees the copy's space and removes its files.
pub(super) struct ScratchCopy {
    pub directory: PathBuf,
    file: File,
}

impl ScratchCopy {
    /// Copies the database in `path`, which must not be written during the call.
    ///
    /// # Errors
    /// `Damaged` if the database is unreadable. Other errors say nothing about the database.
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
        // Truncate the file to free its space, because sled's threads may keep it open for a while.
        if let Err(error) = self.file.set_len(0).and(remove_scratch_dir(&self.directory)) {
            tracing::warn!(%error, path = %self.directory.display(), "cannot remove a scratch copy");
        }
    }
}

fn fits_in_memory(bytes: u64) -> bool {
    bytes <= memory::limit().map_or_else(available_memory, |limit| limit as u64) / MEMORY_DIVISOR
}

/// Creates an empty file at `path`, and then makes it reachable only through `link`.
fn file_on_disk(path: &Path, link: &Path) -> io::Result<File> {
    let file = private_file().truncate(true).open(path)?;
    if link_to(&file, link)? { fs::remove_file(path) } else { fs::rename(path, link) }?;
    Ok(file)
}

/// Creates a symbolic link to an open file. Returns `false` if the OS does not support that.
fn link_to(file: &File, link: &Path) -> io::Result<bool> {
    system::path_of_open_file(file.as_fd()).map_or(Ok(false), |target| symlink(target, link).map(|()| true))
}

/// Creates a private directory for a scratch copy, in a memory file system if possible. Also removes those that killed
/// processes have left for this store.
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
