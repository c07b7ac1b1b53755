//! A directory of files for the log: on disk, or in memory with injected faults. This module owns paths and file
//! handles. It does not know what the files contain.

mod memory;

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rustix::fs::StatVfs;

use super::device::read_with_retries;
use super::{Error, btrfs};
use crate::base::system;

#[doc(hidden)]
pub use memory::{Fault, MemoryDisk};

/// The size of one write of zeros.
const ZERO_BYTES: usize = 1 << 20;

/// A flat directory. File names contain no separators. `sync` makes the writes to a file durable. `sync_directory`
/// makes its name durable.
pub trait Disk: Send + Sync + 'static {
    /// The name of the directory in errors.
    fn place(&self) -> String;

    fn list(&self) -> Result<Vec<String>, Error>;

    /// Creates a file of `bytes` zeros, allocated and synced. After an error, no file is left.
    fn create(&self, name: &str, bytes: u64) -> Result<(), Error>;

    /// Starts `create` on another thread. After `None`, the caller creates the file itself when it needs it.
    fn begin_create(&self, name: &str, bytes: u64) -> Option<JoinHandle<Result<(), Error>>>;

    /// Like `create`, but without writing the zeros. The space is allocated. The first write to each part of the file
    /// costs more.
    fn allocate(&self, name: &str, bytes: u64) -> Result<(), Error>;

    fn read(&self, name: &str) -> Result<Vec<u8>, Error>;

    fn length(&self, name: &str) -> Result<u64, Error>;

    /// Writes within the length of the file.
    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), Error>;

    fn sync(&self, name: &str) -> Result<(), Error>;

    fn rename(&self, from: &str, to: &str) -> Result<(), Error>;

    fn remove(&self, name: &str) -> Result<(), Error>;

    fn sync_directory(&self) -> Result<(), Error>;

    /// Allocates the holes that a copy may have left in a file. Its contents stay the same.
    fn allocate_holes(&self, _name: &str) -> Result<(), Error> {
        Ok(())
    }

    /// Whether writes to this file need no further space.
    fn overwrites_in_place(&self, _name: &str) -> bool {
        true
    }

    /// The free space of the file system, if it is known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

/// Files of the operating system.
pub struct RealDisk {
    directory: PathBuf,
    /// Open files by name. The trait requires a lock, although only one thread writes.
    files: Mutex<HashMap<String, Arc<File>>>,
    skips_flushes: bool,
}

impl RealDisk {
    /// Creates the directory if it is missing. Only its owner has access.
    ///
    /// # Errors
    /// I/O errors.
    pub fn new(directory: &Path) -> Result<Self, Error> {
        make_directory(directory).map_err(|source| io_error(directory, source))?;
        btrfs::disable_copy_on_write(directory);
        Ok(Self::existing(directory))
    }

    /// A directory that exists already.
    pub fn existing(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), files: Mutex::default(), skips_flushes: false }
    }

    /// For `--unsafe-no-fsync`: `sync` does nothing, so writes survive the end of the process, but not a power cut.
    pub(crate) fn without_flushes(self) -> Self {
        Self { skips_flushes: true, ..self }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn file(&self, name: &str) -> Result<Arc<File>, Error> {
        let mut files = self.files.lock();
        if let Some(file) = files.get(name) {
            return Ok(file.clone());
        }
        let path = self.path(name);
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        let file = Arc::new(opened.map_err(|source| io_error(&path, source))?);
        files.insert(name.to_owned(), file.clone());
        Ok(file)
    }

    /// Creates a synced file with the contents that `fill` writes. After an error, no file is left.
    fn create_with(&self, name: &str, fill: impl FnOnce(&File) -> io::Result<()>) -> Result<(), Error> {
        let path = self.path(name);
        let make = || {
            let file = private_file().truncate(true).open(&path)?;
            fill(&file)?;
            file.sync_all()?;
            drop_cache(&file);
            Ok(())
        };
        let made = make().map_err(|source| io_error(&path, source));
        if made.is_err()
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(%error, name, "cannot remove an incomplete file");
        }
        made
    }
}

impl Disk for RealDisk {
    fn place(&self) -> String {
        self.directory.display().to_string()
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        let list = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in fs::read_dir(&self.directory)? {
                names.push(entry?.file_name().to_string_lossy().into_owned());
            }
            Ok(names)
        };
        list().map_err(|source| io_error(&self.directory, source))
    }

    fn create(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.create_with(name, |file| fill(file, bytes, |_| Ok(())))
    }

    fn begin_create(&self, name: &str, bytes: u64) -> Option<JoinHandle<Result<(), Error>>> {
        let (disk, name) = (Self::existing(&self.directory), name.to_owned());
        // Syncs each piece separately. A concurrent flush of the log waits for all data that the device already has.
        let create = move || disk.create_with(&name, |file| fill(file, bytes, File::sync_data));
        let spawned = std::thread::Builder::new().name("log-spare".to_owned()).spawn(create);
        spawned.inspect_err(|error| tracing::warn!(%error, "cannot prepare the next WAL segment")).ok()
    }

    fn allocate(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.create_with(name, |file| {
            // Allocates the space before it sets the length. A process that ends in between leaves no file that
            // claims missing space.
            match system::reserve_space(file, 0, bytes) {
                Err(rustix::io::Errno::OPNOTSUPP) => fill(file, bytes, |_| Ok(())),
                allocated => Ok(allocated.map(|()| file.set_len(bytes))??),
            }
        })
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let path = self.path(name);
        let read = || {
            let mut file = File::open(&path)?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            drop_cache(&file);
            Ok(bytes)
        };
        read_with_retries(&path, read)
    }

    fn length(&self, name: &str) -> Result<u64, Error> {
        let path = self.path(name);
        fs::metadata(&path).map(|metadata| metadata.len()).map_err(|source| io_error(&path, source))
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let written = self.file(name)?.write_all_at(bytes, offset);
        written.map_err(|source| io_error(&self.path(name), source))
    }

    fn sync(&self, name: &str) -> Result<(), Error> {
        if self.skips_flushes {
            return Ok(());
        }
        self.file(name)?.sync_data().map_err(|source| io_error(&self.path(name), source))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let mut files = self.files.lock();
        files.remove(to);
        if let Some(file) = files.remove(from) {
            // The file is closed, because the log may keep thousands of renamed segments.
            drop_cache(&file);
        }
        fs::rename(self.path(from), self.path(to)).map_err(|source| io_error(&self.path(from), source))
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        self.files.lock().remove(name);
        let path = self.path(name);
        fs::remove_file(&path).map_err(|source| io_error(&path, source))
    }

    fn sync_directory(&self) -> Result<(), Error> {
        fsync_dir(&self.directory).map_err(|source| io_error(&self.directory, source))
    }

    fn allocate_holes(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        let metadata = fs::metadata(&path).map_err(|source| io_error(&path, source))?;
        if metadata.blocks() * 512 >= metadata.len() {
            return Ok(());
        }
        allocate(&*self.file(name)?, 0, metadata.len()).map_err(|source| io_error(&path, source))
    }

    fn overwrites_in_place(&self, name: &str) -> bool {
        !btrfs::copies_on_write(&self.path(name))
    }

    fn free_bytes(&self) -> Option<u64> {
        // A file system such as ramfs reports no size.
        let stats = rustix::fs::statvfs(&self.directory).ok().filter(|stats| stats.f_blocks > 0)?;
        Some(stats.f_bavail.saturating_mul(stats.f_frsize))
    }
}

/// Frees the page cache of a synced file. Linux caches long writes and reads in folios of up to 1 MiB. A later write
/// of 4 KiB would make its whole folio dirty. That costs CPU time, and `/proc/PID/io` counts the whole folio.
fn drop_cache(file: &File) {
    if let Err(error) = system::drop_cached(file, 0, None) {
        tracing::debug!(%error, "cannot free the page cache of a log file");
    }
}

/// Writes zeros, and calls `after` after each piece.
fn fill(file: &File, bytes: u64, after_chunk: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    let zeros = vec![0; ZERO_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let length = usize::try_from(bytes - offset).unwrap_or(ZERO_BYTES).min(ZERO_BYTES);
        file.write_all_at(&zeros[..length], offset)?;
        after_chunk(file)?;
        offset += length as u64;
    }
    Ok(())
}

/// Creates a directory and its missing parents, and makes their names durable. Only the owner has access.
///
/// # Errors
/// I/O errors.
pub fn make_directory(path: &Path) -> io::Result<()> {
    if let Ok(target) = fs::read_link(path)
        && !path.exists()
    {
        let message = format!(
            "it is a link to {}, which does not exist; check that its disk is mounted",
            target.display()
        );
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    let missing = path.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).count();
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|source| explain_denied_path(path, source))?;
    // Syncs an existing directory, too. An earlier start may have created it and ended before the sync.
    path.ancestors().take(missing.max(1)).try_for_each(fsync_parent)
}

/// Makes the name of a file or directory durable. This needs no rights in the folder above.
pub(crate) fn fsync_parent(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    match fsync_dir(parent.unwrap_or(Path::new("."))) {
        Err(error) if error.kind() == PermissionDenied => system::sync_file_system(&File::open(path)?),
        // The path is a mount point, and the file system above it cannot be written or synced.
        Err(error) if matches!(error.kind(), InvalidInput | ReadOnlyFilesystem) => Ok(()),
        synced => synced,
    }
}

/// If a path cannot be reached or created for lack of rights, adds the folder whose rights are the cause.
pub(crate) fn explain_denied_path(path: &Path, error: io::Error) -> io::Error {
    // Only errors of the system have a code. The others have their folder already.
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_some();
    match path.ancestors().find(|ancestor| ancestor.exists()) {
        Some(ancestor) if is_denied && ancestor != path => {
            io::Error::new(error.kind(), format!("{error} in {}", ancestor.display()))
        }
        _ => error,
    }
}

/// Opens a file for writing. If it is missing, it is created so that only its owner has access.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    options
}

/// Takes the rights of other users from the files in a directory, and below it. `is_ours` selects the entries at the
/// top. Links are not followed. A failure is only logged, because some file systems have no modes.
pub(crate) fn make_private(directory: &Path, is_included: &dyn Fn(&str) -> bool) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        // The file may just have been removed.
        let Ok(metadata) = entry.metadata() else { continue };
        if !is_included(&entry.file_name().to_string_lossy()) {
            continue;
        }
        let (path, mode) = (entry.path(), metadata.permissions().mode());
        if metadata.is_dir() {
            make_private(&path, &|_| true);
        } else if metadata.is_file()
            && mode & 0o077 != 0
            && let Err(error) = fs::set_permissions(&path, fs::Permissions::from_mode(mode & 0o700))
        {
            tracing::warn!(path = %path.display(), %error, "other users can access a data file; set its mode to 0600");
        }
    }
}

/// Makes the names in a directory durable.
pub(super) fn fsync_dir(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// An I/O error with its path. A full disk has its own variant.
pub(super) fn io_error(path: &Path, source: io::Error) -> Error {
    let path = path.display().to_string();
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::Full { path },
        _ => Error::Io { path, source },
    }
}

/// Allocates space for a range of a file, also after its end. The length of the file stays the same.
///
/// # Errors
/// `StorageFull` if there is too little space, and other I/O errors.
pub(super) fn allocate(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    match system::reserve_space(file, from, bytes) {
        // No file can be that large.
        Err(rustix::io::Errno::FBIG) => Err(io::ErrorKind::StorageFull.into()),
        // This file system cannot reserve space, so only the free space is checked.
        Err(rustix::io::Errno::OPNOTSUPP) => check_free(rustix::fs::fstatvfs(file)?, bytes),
        allocated => Ok(allocated?),
    }
}

/// Checks that a file system has `bytes` free bytes. One that reports no size, such as ramfs, passes.
///
/// # Errors
/// `StorageFull` otherwise.
pub(super) fn check_free(stats: StatVfs, bytes: u64) -> io::Result<()> {
    if stats.f_blocks > 0 && stats.f_bavail.saturating_mul(stats.f_frsize) < bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}
