//! The temporary folder of a tool. It holds unencrypted data, so only its owner may enter it, and it is removed when the
//! tool ends, also by a signal.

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

/// Dropping it deletes the folder.
pub(crate) struct TemporaryDir {
    dir: CleanupGuard,
    /// Tells other runs that the folder is in use. The system releases it even after `kill -9`.
    _lock: File,
}

/// `$TMPDIR` does not suit the tool.
#[derive(Debug, thiserror::Error)]
#[error("cannot store the copy in {parent}: {why}; set TMPDIR to another directory")]
pub(crate) struct UnsuitableTempDir {
    parent: PathBuf,
    why: String,
}

impl TemporaryDir {
    /// A folder in `$TMPDIR`, with an absolute path. Warns about those that killed runs of this tool have left there.
    pub fn for_tool(name: &str) -> Result<Self, UnsuitableTempDir> {
        let parent = std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).unwrap_or("/tmp".into());
        let (parent, prefix) = (PathBuf::from(parent), format!("decklog-{name}-"));
        warn_about_abandoned_dirs(&parent, &prefix);
        let path = std::path::absolute(parent.join(format!("{prefix}{:012x}", rand::random::<u64>() >> 16)));
        path.and_then(Self::create).map_err(|error| UnsuitableTempDir { parent, why: error.to_string() })
    }

    /// A folder next to a file that is to be written, and so on the same disk.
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

    /// Refuses to fill the disk, which a member of production may use, too.
    pub fn check_space(&self, needed_bytes: u64) -> Result<(), UnsuitableTempDir> {
        // Some file systems do not report their size.
        let disk = rustix::fs::statvfs(self.path()).ok().filter(|disk| disk.f_blocks > 0);
        let free = disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        if free >= needed_bytes {
            return Ok(());
        }
        let (free, needed) = (table::size(free), table::size(needed_bytes));
        Err(self.unsuitable(format!("it has {free} free, and the copy needs {needed}")))
    }

    /// Writes a snapshot in this folder, and gives it the name `file` when it is complete and durable.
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
        // On a file system without such locks, other runs cannot get one either, and name nothing.
        lock.lock().unwrap_or_default();
        Ok(Self { dir, _lock: lock })
    }
}

/// A run locks its folder before it writes data. So a folder with data and without a lock belongs to no run.
fn warn_about_abandoned_dirs(parent: &Path, prefix: &str) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
            && File::open(&path).is_ok_and(|dir| dir.try_lock_shared().is_ok())
            // Its run may have removed it just now.
            && path.exists()
        {
            terminal::print_error(&format!(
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
