//! Temporary directories for the tools. They hold unencrypted data, so only their owner can enter them, and they are
//! removed when the tool exits, even on a signal.

mod cleanup;

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};

use crate::state::etcd_files::{self, Export};
use crate::state::snapshot::SnapshotSource;
use crate::storage::disk::{fsync_parent, private_file};
use crate::tools::{table, terminal};
pub(crate) use cleanup::CleanupGuard;

/// A private temporary directory, which is deleted on drop.
pub(crate) struct TemporaryDir {
    dir: CleanupGuard,
    /// A lock on the directory, which shows other runs that it is in use. The kernel releases the lock even after `kill
    /// -9`.
    _lock: File,
}

/// The error if `$TMPDIR` cannot hold the tool's temporary copy of the data.
#[derive(Debug, thiserror::Error)]
#[error("cannot store the copy in {parent}: {why}; set TMPDIR to another directory")]
pub(crate) struct UnsuitableTempDir {
    parent: PathBuf,
    why: String,
}

impl TemporaryDir {
    /// Creates a directory in `$TMPDIR`, with an absolute path. Also warns about directories that killed runs of the
    /// same tool have left there.
    pub fn for_tool(name: &str) -> Result<Self, UnsuitableTempDir> {
        let (parent, prefix) = (temp_dir(), format!("decklog-{name}-"));
        warn_about_abandoned_dirs(&parent, &prefix);
        let path = std::path::absolute(parent.join(format!("{prefix}{:012x}", rand::random::<u64>() >> 16)));
        path.and_then(Self::create).map_err(|error| UnsuitableTempDir { parent, why: error.to_string() })
    }

    /// Creates a directory next to the output file `file`, so that both are on the same file system.
    pub fn beside(file: &Path) -> io::Result<Self> {
        let mut name = file.as_os_str().to_owned();
        name.push(format!(".{:016x}.part", rand::random::<u64>()));
        Self::create(name.into())
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn unsuitable(&self, why: impl Into<String>) -> UnsuitableTempDir {
        UnsuitableTempDir { parent: self.path().parent().unwrap_or(self.path()).to_owned(), why: why.into() }
    }

    /// Fails if the file system has less than `needed_bytes` free. The tool must not fill the disk, because a
    /// production member may share it.
    pub fn check_space(&self, needed_bytes: u64) -> Result<(), UnsuitableTempDir> {
        check_space(self.path(), needed_bytes).map_err(|why| self.unsuitable(why))
    }

    /// Writes a snapshot in this directory, and renames it to `file` once it is complete and fsynced.
    pub fn save_snapshot(&self, source: SnapshotSource, file: &Path) -> Result<(), etcd_files::Error> {
        let io_error = |source| etcd_files::Error::Io { path: file.display().to_string(), source };
        let path = self.path().join("snapshot");
        let part = private_file().read(true).open(&path).map_err(io_error)?;
        Export::new(source).save((&part, &path), &mut |_| {})?;
        append_digest(&part)
            .and_then(|()| fs::rename(&path, file))
            .and_then(|()| fsync_parent(file))
            .map_err(io_error)
    }

    fn create(path: PathBuf) -> io::Result<Self> {
        let dir = CleanupGuard::create(path)?;
        let lock = File::open(dir.path())?;
        // Ignore a failed lock. On a file system without locks, other runs cannot lock the directory either, so they do
        // not report it as abandoned.
        lock.lock().unwrap_or_default();
        Ok(Self { dir, _lock: lock })
    }
}

/// Creates a file in `$TMPDIR` if `needed_bytes` are free there, and unlinks it. Its data therefore disappears with the
/// process, even after `kill -9`.
pub(crate) fn unlinked_file(needed_bytes: u64) -> Result<File, UnsuitableTempDir> {
    let parent = temp_dir();
    let path = parent.join(format!("decklog-{:016x}", rand::random::<u64>()));
    let create = || {
        let file = private_file().read(true).create_new(true).open(&path)?;
        fs::remove_file(&path).map(|()| file)
    };
    check_space(&parent, needed_bytes)
        .and_then(|()| create().map_err(|error| error.to_string()))
        .map_err(|why| UnsuitableTempDir { parent, why })
}

fn temp_dir() -> PathBuf {
    std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).unwrap_or("/tmp".into()).into()
}

fn check_space(directory: &Path, needed_bytes: u64) -> Result<(), String> {
    // Some file systems do not report their size.
    let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0);
    let free = disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    if free >= needed_bytes {
        return Ok(());
    }
    Err(format!("it has {} free, and the copy needs {}", table::size(free), table::size(needed_bytes)))
}

/// Warns about temporary directories that earlier runs left behind. A run locks its directory before it writes data, so
/// a directory that has data but is unlocked is abandoned.
fn warn_about_abandoned_dirs(parent: &Path, prefix: &str) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
            && File::open(&path).is_ok_and(|dir| dir.try_lock_shared().is_ok())
            // The run that owned the directory may have just removed it.
            && path.exists()
        {
            terminal::print_stderr(&format!(
                "Warning: an earlier run left an unencrypted copy in {path:?}; delete that directory."
            ));
        }
    }
}

fn append_digest(mut file: &File) -> io::Result<()> {
    let (mut digest, mut buffer) = (Context::new(&SHA256), vec![0; 64 << 10]);
    file.rewind()?;
    loop {
        match file.read(&mut buffer)? {
            0 => break,
            read => digest.update(&buffer[..read]),
        }
    }
    file.write_all(digest.finish().as_ref())?;
    file.sync_all()
}
