//! The WAL's file system interface: a flat directory, either on disk or in memory with fault injection. This module
//! owns paths and file handles, and knows nothing about file contents. It also has file helpers for the other storage
//! modules.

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

pub use memory::{Fault, MemoryDisk};

/// Number of zero bytes per write call when a file is filled.
const ZERO_BYTES: usize = 1 << 20;

/// A flat directory of files, whose names contain no path separators. Writes to a file are durable after `sync`.
/// Changes to file names are durable after `sync_directory`.
pub trait Disk: Send + Sync + 'static {
    /// Returns the directory's path for error messages.
    fn location(&self) -> String;

    fn list(&self) -> Result<Vec<String>, Error>;

    /// Creates a file, fills it with `bytes` zeros, and fsyncs it. After an error, no file is left.
    fn create(&self, name: &str, bytes: u64) -> Result<(), Error>;

    /// Starts `create` on a background thread. If this returns `None`, the caller must create the file itself when it
    /// is needed.
    fn begin_create(&self, name: &str, bytes: u64) -> Option<JoinHandle<Result<(), Error>>>;

    /// Creates a file of `bytes` zeros by allocating the space without writing it. Compared with `create`, the first
    /// write to each part of the file is more expensive.
    fn allocate(&self, name: &str, bytes: u64) -> Result<(), Error>;

    fn read(&self, name: &str) -> Result<Vec<u8>, Error>;

    fn length(&self, name: &str) -> Result<u64, Error>;

    /// Overwrites bytes at `offset`. The write must not extend the file.
    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), Error>;

    fn sync(&self, name: &str) -> Result<(), Error>;

    fn rename(&self, from: &str, to: &str) -> Result<(), Error>;

    fn remove(&self, name: &str) -> Result<(), Error>;

    fn sync_directory(&self) -> Result<(), Error>;

    /// Allocates space for any holes in a file, which copying it may have introduced. The contents are unchanged.
    fn allocate_holes(&self, _name: &str) -> Result<(), Error> {
        Ok(())
    }

    /// Checks whether the file can be overwritten without needing more disk space.
    fn overwrites_in_place(&self, _name: &str) -> bool {
        true
    }

    /// Returns the file system's free space, if it is known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

/// A `Disk` backed by a real directory.
pub struct RealDisk {
    directory: PathBuf,
    /// Open files by name. Only one thread writes, but the trait's methods take `&self`, so a lock is needed.
    files: Mutex<HashMap<String, Arc<File>>>,
    skips_flushes: bool,
}

impl RealDisk {
    /// Opens `directory`. If it is missing, creates it with access for the owner only.
    ///
    /// # Errors
    /// I/O errors.
    pub fn new(directory: &Path) -> Result<Self, Error> {
        make_directory(directory).map_err(|source| io_error(directory, source))?;
        btrfs::disable_copy_on_write(directory);
        Ok(Self::existing(directory))
    }

    /// Opens an existing directory, without creating or modifying anything.
    pub fn existing(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), files: Mutex::default(), skips_flushes: false }
    }

    /// Makes `sync` a no-op, for `--unsafe-no-fsync`. Writes then survive a process crash, but not a power failure.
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

    /// Creates a file, writes its contents with `fill`, and fsyncs it. After an error, no file is left.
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
    fn location(&self) -> String {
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
        // Fsync after each chunk, because a concurrent WAL fsync must wait for all data already queued at the device.
        let create = move || disk.create_with(&name, |file| fill(file, bytes, File::sync_data));
        let spawned = std::thread::Builder::new().name("log-spare".to_owned()).spawn(create);
        spawned.inspect_err(|error| tracing::warn!(%error, "cannot prepare the next WAL segment")).ok()
    }

    fn allocate(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.create_with(name, |file| {
            // Allocate the space before setting the length, so that a crash in between cannot leave a file that is
            // longer than its allocated space.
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
            // Close the file, because the WAL may retain thousands of renamed segments.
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

/// Drops an fsynced file from the page cache. Linux caches long writes and reads in folios of up to 1 MiB, and a later
/// 4 KiB write would dirty its whole folio. That costs CPU time, and `/proc/PID/io` counts the whole folio as written.
fn drop_cache(file: &File) {
    if let Err(error) = system::drop_cached(file, 0, None) {
        tracing::debug!(%error, "cannot free the page cache of a log file");
    }
}

/// Fills the first `bytes` of a file with zeros, and calls `after_chunk` after each write.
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

/// Creates a directory and its missing parents, with access for the owner only, and makes their directory entries
/// durable.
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
    // Fsync the parent even if the directory already existed. An earlier process may have created it and crashed before
    // the fsync.
    path.ancestors().take(missing.max(1)).try_for_each(fsync_parent)
}

/// Makes the directory entry of `path` durable by fsyncing its parent. Without permission to open the parent, it syncs
/// the whole file system instead.
pub(crate) fn fsync_parent(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    match fsync_dir(parent.unwrap_or(Path::new("."))) {
        Err(error) if error.kind() == PermissionDenied => system::sync_file_system(&File::open(path)?),
        // The path is a mount point, and the parent's file system is read-only or does not support fsync.
        Err(error) if matches!(error.kind(), InvalidInput | ReadOnlyFilesystem) => Ok(()),
        synced => synced,
    }
}

/// If `error` is a permission error, adds the nearest ancestor of `path` that is known to exist to its message, because
/// that directory's permissions are the cause.
pub(crate) fn explain_denied_path(path: &Path, error: io::Error) -> io::Error {
    // Only errors straight from the OS have a code. An error without one already mentions its directory.
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_some();
    match path.ancestors().find(|ancestor| ancestor.exists()) {
        Some(ancestor) if is_denied && ancestor != path => {
            io::Error::new(error.kind(), format!("{error} in {}", ancestor.display()))
        }
        _ => error,
    }
}

/// Returns options that open a file for writing, and create it with access for the owner only if it is missing.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    options
}

/// Recursively removes group and other permissions from the files in `directory`. `is_included` selects the top-level
/// entries. Symbolic links are not followed. A failure is only logged, because some file systems do not support modes.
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

/// Fsyncs a directory, which makes its entries durable.
pub(super) fn fsync_dir(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Converts an I/O error on `path` into a storage error. A full disk or exceeded quota becomes `Full`.
pub(super) fn io_error(path: &Path, source: io::Error) -> Error {
    let path = path.display().to_string();
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::Full { path },
        _ => Error::Io { path, source },
    }
}

/// Allocates space for a range of a file, which may extend past its end. The file's length is unchanged.
///
/// # Errors
/// `StorageFull` if there is too little space, and other I/O errors.
pub(super) fn allocate(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    match system::reserve_space(file, from, bytes) {
        // The request exceeds the maximum file size, so treat it as a full disk.
        Err(rustix::io::Errno::FBIG) => Err(io::ErrorKind::StorageFull.into()),
        // This file system cannot reserve space, so only the free space is checked.
        Err(rustix::io::Errno::OPNOTSUPP) => check_free(rustix::fs::fstatvfs(file)?, bytes),
        allocated => Ok(allocated?),
    }
}

/// Checks that a file system has at least `bytes` free. A file system that reports no size, such as ramfs, always
/// passes.
///
/// # Errors
/// `StorageFull` if there is less free space.
pub(super) fn check_free(stats: StatVfs, bytes: u64) -> io::Result<()> {
    if stats.f_blocks > 0 && stats.f_bavail.saturating_mul(stats.f_frsize) < bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}
