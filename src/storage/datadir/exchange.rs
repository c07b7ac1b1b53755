//! Replaces etcd's files in a data directory with Decklog's, or the reverse. At any time, exactly one of the two
//! servers can start on the directory.
//!
//! The new files are written to a staging directory. One atomic system call exchanges it with `member/`, and the old
//! files are then moved to their final name. A WAL outside `member/` cannot be exchanged. Instead, both WALs share that
//! directory for a while, which works because each server ignores the other's segment names.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FlockOperation, RenameFlags};
use rustix::io::Errno;

use super::layout::{ETCD_DATABASE, ETCD_SNAP_DIR, MEMBER, holds_etcd_data, is_member_file};
use super::ownership::ServiceUser;
use super::{DataDirPaths, Error, IDENTITY, LOG, io_error};
use crate::base::system::is_mount_point;
use crate::storage::disk::{check_free, fsync_dir, fsync_parent, make_directory};

/// The server whose data a directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerKind {
    Etcd,
    Decklog,
}

/// A conversion of a data directory between etcd and Decklog. It holds a lock that keeps other conversions out.
pub(crate) struct Exchange {
    root: PathBuf,
    /// The paths of `member/` and of the WAL directory, with symbolic links resolved.
    member: PathBuf,
    wal_dir: PathBuf,
    /// The directory in which a conversion writes the new files. After it is swapped with `member/`, it holds the old
    /// ones.
    staging: PathBuf,
    from: ServerKind,
    locks: Vec<File>,
}

impl ServerKind {
    /// Returns whether etcd or Decklog can start on a data directory, or `None` if the directory holds no member.
    ///
    /// # Errors
    /// `Io`.
    pub fn of(root: &Path) -> Result<Option<Self>, Error> {
        if holds_etcd_data(&root.join(MEMBER))? {
            return Ok(Some(Self::Etcd));
        }
        Ok(DataDirPaths::of(root, None).identity().exists().then_some(Self::Decklog))
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Decklog => "decklog",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Etcd => Self::Decklog,
            Self::Decklog => Self::Etcd,
        }
    }

    /// Returns whether a file in a WAL directory belongs to this kind of server, etcd or Decklog.
    fn owns_wal_file(self, name: &str) -> bool {
        let is_segment = name.ends_with(".wal");
        match self {
            Self::Etcd => (is_segment && name.contains('-')) || ["0.tmp", "1.tmp"].contains(&name),
            Self::Decklog => {
                (is_segment && !name.contains('-')) || name.ends_with(".spare") || name.ends_with(".kept")
            }
        }
    }
}

impl Exchange {
    /// Locks a data directory in order to convert it from etcd's format to Decklog's or the reverse. `from` is the
    /// server whose data it holds. Changes nothing.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn lock(root: &Path, wal_dir: Option<&Path>, from: ServerKind) -> Result<Self, Error> {
        let lock = File::open(root).map_err(|source| io_error(root, source))?;
        take_lock(root, lock.try_lock())?;
        let member = resolve_links(&root.join(MEMBER))?;
        let log = resolve_links(wal_dir.unwrap_or(&member.join(LOG)))?;
        let staging = staging_of(&member, from);
        Ok(Self { root: root.to_owned(), member, wal_dir: log, staging, from, locks: vec![lock] })
    }

    /// Returns whether a conversion from etcd was interrupted, either before or after the directories were exchanged.
    pub fn import_has_started(root: &Path) -> bool {
        resolve_links(&root.join(MEMBER)).is_ok_and(|member| staging_of(&member, ServerKind::Etcd).exists())
    }

    /// Returns the paths of `member/` and of the WAL directory.
    pub fn dirs(&self) -> (&Path, &Path) {
        (&self.member, &self.wal_dir)
    }

    /// Locks etcd's database, which keeps etcd from starting. A running etcd does not hold that lock during a
    /// defragmentation, so the locks on its WAL segments are checked as well.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn lock_etcd(&mut self) -> Result<(), Error> {
        let path = self.member.join(ETCD_SNAP_DIR).join(ETCD_DATABASE);
        let database = File::open(&path).map_err(|source| io_error(&path, source))?;
        take_lock(&self.root, database.try_lock())?;
        self.locks.push(database);
        for path in files_in(&self.wal_dir, |name| ServerKind::Etcd.owns_wal_file(name))? {
            let segment = File::open(&path).map_err(|source| io_error(&path, source))?;
            let locked = rustix::fs::fcntl_lock(segment, FlockOperation::NonBlockingLockShared);
            let locked = locked.map_err(|errno| match errno {
                Errno::AGAIN | Errno::ACCESS => TryLockError::WouldBlock,
                other => TryLockError::Error(other.into()),
            });
            take_lock(&self.root, locked)?;
        }
        Ok(())
    }

    /// Checks that the staging directory can be swapped with `member/`, and that the disk has space for the converted
    /// data and WAL. Changes nothing.
    ///
    /// # Errors
    /// `Io`.
    pub fn check(&self, data_bytes: u64, wal_bytes: u64) -> Result<(), Error> {
        let moved = [&self.member, &self.wal_dir].into_iter().filter(|dir| dir.starts_with(&self.member));
        if let Some(mounted) = moved.into_iter().find(|dir| is_mount_point(dir)) {
            let why = "it is a mount point, which cannot be replaced; mount the disk elsewhere, and link to a \
                directory on it";
            return Err(io_error(mounted, io::Error::other(why)));
        }
        let parent = self.member.parent().unwrap_or(&self.root);
        let device = |dir: &Path| fs::metadata(dir).ok().map(|metadata| metadata.dev());
        // The data of an interrupted conversion is deleted first, so its space counts as free.
        let data_bytes =
            data_bytes.saturating_sub(if self.has_old_data() { 0 } else { bytes_in(&self.staging) });
        if self.has_external_wal() && device(&self.wal_dir) != device(parent) {
            check_space(&self.wal_dir, wal_bytes)?;
            return check_space(parent, data_bytes);
        }
        check_space(parent, data_bytes + wal_bytes)
    }

    /// Creates empty directories for the converted files. The caller must have checked that the WAL belongs to this
    /// member.
    ///
    /// # Errors
    /// `Io`.
    pub fn begin(&self) -> Result<DataDirPaths, Error> {
        let reverse = Self {
            staging: staging_of(&self.member, self.from.other()),
            from: self.from.other(),
            root: self.root.clone(),
            member: self.member.clone(),
            wal_dir: self.wal_dir.clone(),
            locks: Vec::new(),
        };
        reverse.finish()?;
        if self.has_old_data() {
            rename(&self.staging, &self.kept_dir())?;
        }
        self.discard()?;
        self.set_wal_aside(self.from.other())?;
        make_directory(&self.staging).map_err(|source| io_error(&self.staging, source))?;
        // After root has converted etcd's data, Decklog keeps running as root. Only the new `member/` directory keeps
        // etcd's owner, so that an export back to etcd can give the files to that user again.
        if let Some(user) = ServiceUser::of(&self.member).filter(|_| self.from == ServerKind::Etcd) {
            user.chown_tree(&self.staging)?;
        }
        self.try_exchange()?;
        let wal_dir = match self.wal_dir.strip_prefix(&self.member) {
            Ok(inside) => self.staging.join(inside),
            Err(_outside) => self.wal_dir.clone(),
        };
        make_directory(&wal_dir).map_err(|source| io_error(&wal_dir, source))?;
        if self.member.join(LOG).is_symlink() && self.has_external_wal() {
            let link = self.staging.join(LOG);
            symlink(&wal_dir, &link)
                .and_then(|()| fsync_parent(&link))
                .map_err(|source| io_error(&link, source))?;
        }
        Ok(DataDirPaths { root: self.root.clone(), member_dir: self.staging.clone(), wal_dir })
    }

    /// Deletes the files written by a conversion that has not yet swapped them into `member/`.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard(&self) -> Result<(), Error> {
        if !self.staging.exists() || self.has_old_data() {
            return Ok(());
        }
        if self.has_external_wal() {
            for path in files_in(&self.wal_dir, |name| self.from.other().owns_wal_file(name))? {
                fs::remove_file(&path).map_err(|source| io_error(&path, source))?;
            }
            fsync_dir(&self.wal_dir).map_err(|source| io_error(&self.wal_dir, source))?;
        }
        fs::remove_dir_all(&self.staging).map_err(|source| io_error(&self.staging, source))
    }

    /// Exchanges the staging directory with `member/`, which makes the new files current. They must already be durable.
    ///
    /// # Errors
    /// `Io`.
    pub fn commit(&self) -> Result<(), Error> {
        if let Some(user) = ServiceUser::of(&self.member).filter(|_| self.from == ServerKind::Decklog) {
            self.give_export_to(user)?;
        }
        // Data directories created by the earliest releases have no `member/` directory.
        make_directory(&self.member).map_err(|source| io_error(&self.member, source))?;
        let exchanged = exchange(&self.staging, &self.member).and_then(|()| fsync_parent(&self.member));
        exchanged.map_err(|source| io_error(&self.member, source))
    }

    /// Completes a conversion between etcd's and Decklog's formats, after the converted files have been swapped into
    /// `member/`. Moves the original files to the directories where they are kept, and returns those directories. Does
    /// nothing if they were already moved.
    ///
    /// # Errors
    /// `Io`.
    pub fn finish(&self) -> Result<Vec<PathBuf>, Error> {
        // Data directories created by the earliest releases keep their files at the top level instead of in `member/`.
        let is_at_top = self.from == ServerKind::Decklog && self.root.join(IDENTITY).exists();
        if !is_at_top && !self.has_old_data() {
            return Ok(Vec::new());
        }
        if !self.staging.exists() {
            // Without a staging directory, no export has created `member/`, so etcd was started next to Decklog's
            // files.
            return Err(Error::TwoMembers { path: self.root.display().to_string() });
        }
        let log = self.set_wal_aside(self.from)?;
        let kept = self.kept_dir();
        if is_at_top {
            // The identity file is moved last, so that a call after a crash still finds it and resumes here.
            let is_old = |name: &str| name != IDENTITY && (is_member_file(name) || name == LOG);
            let old = files_in(&self.root, is_old)?;
            let in_use = |path: &&PathBuf| resolve_links(path).is_ok_and(|path| path == self.wal_dir);
            let old: Vec<_> =
                old.iter().filter(|path| !in_use(path) && !is_mount_point(path)).cloned().collect();
            move_into(&self.staging, &old)?;
            move_into(&self.staging, &[self.root.join(IDENTITY)])?;
        }
        rename(&self.staging, &kept)?;
        Ok(std::iter::once(kept).chain(log).collect())
    }

    /// Makes `user` the owner of the exported files. etcd will run as the owner of `member/`, and could not use files
    /// that belong to root.
    fn give_export_to(&self, user: ServiceUser) -> Result<(), Error> {
        if self.has_external_wal() {
            for path in files_in(&self.wal_dir, |name| ServerKind::Etcd.owns_wal_file(name))? {
                user.chown_tree(&path)?;
            }
        }
        user.chown_tree(&self.staging)
    }

    fn has_old_data(&self) -> bool {
        match self.from {
            ServerKind::Etcd => holds_etcd_data(&self.staging).unwrap_or(true),
            ServerKind::Decklog => self.staging.join(IDENTITY).exists(),
        }
    }

    fn has_external_wal(&self) -> bool {
        !self.wal_dir.starts_with(&self.member)
    }

    fn kept_dir(&self) -> PathBuf {
        unused(|number| with_suffix(&self.member, &format!(".{}-{number}", self.from.name())))
    }

    /// Moves the server's files in a WAL directory outside `member/` into a new subdirectory, and returns its path.
    fn set_wal_aside(&self, server: ServerKind) -> Result<Option<PathBuf>, Error> {
        let files = files_in(&self.wal_dir, |name| server.owns_wal_file(name))?;
        if files.is_empty() || !self.has_external_wal() {
            return Ok(None);
        }
        let kept = unused(|number| self.wal_dir.join(format!("{}-{number}", server.name())));
        make_directory(&kept).map_err(|source| io_error(&kept, source))?;
        move_into(&kept, &files)?;
        Ok(Some(kept))
    }

    /// Tests whether the file system can exchange two directories, so that a conversion fails before its lengthy work.
    fn try_exchange(&self) -> Result<(), Error> {
        let dirs = ["a", "b"].map(|name| self.staging.join(name));
        let tried = dirs.iter().try_for_each(fs::create_dir).and_then(|()| exchange(&dirs[0], &dirs[1]));
        tried
            .and_then(|()| dirs.iter().try_for_each(fs::remove_dir))
            .map_err(|source| io_error(&self.root, source))
    }
}

fn staging_of(member: &Path, from: ServerKind) -> PathBuf {
    with_suffix(member, &format!(".to-{}", from.other().name()))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

fn unused(numbered: impl Fn(u64) -> PathBuf) -> PathBuf {
    (1..u64::MAX).map(numbered).find(|path| !path.exists()).expect("some number is free")
}

/// Returns the absolute path with symbolic links resolved. The trailing components need not exist.
fn resolve_links(path: &Path) -> Result<PathBuf, Error> {
    let path = std::path::absolute(path).map_err(|source| io_error(path, source))?;
    match (fs::canonicalize(&path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(resolve_links(parent)?.join(name))
        }
        (resolved, ..) => resolved.map_err(|source| io_error(&path, source)),
    }
}

fn take_lock(root: &Path, tried: Result<(), TryLockError>) -> Result<(), Error> {
    tried.map_err(|error| match error {
        TryLockError::WouldBlock => Error::Locked { path: root.display().to_string() },
        TryLockError::Error(source) => io_error(root, source),
    })
}

fn check_space(dir: &Path, bytes: u64) -> Result<(), Error> {
    let stats = rustix::fs::statvfs(dir).map_err(|errno| io_error(dir, errno.into()))?;
    let (needed, free) = (bytes.div_ceil(1 << 20), stats.f_bavail.saturating_mul(stats.f_frsize) >> 20);
    check_free(stats, bytes).map_err(|full| {
        let why = format!(
            "the conversion needs {needed} MiB of free space, but only {free} MiB is available; the old data is \
             kept"
        );
        io_error(dir, io::Error::new(full.kind(), why))
    })
}

/// Returns the disk space used by the files below a directory.
fn bytes_in(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

/// Returns the entries of a directory whose names satisfy `is_wanted`. A missing directory has none.
fn files_in(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, Error> {
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|source| io_error(dir, source))?,
    };
    let wanted = entries.iter().filter(|entry| is_wanted(&entry.file_name().to_string_lossy()));
    Ok(wanted.map(fs::DirEntry::path).collect())
}

fn move_into(dir: &Path, paths: &[PathBuf]) -> Result<(), Error> {
    for path in paths {
        rename(path, &dir.join(path.file_name().unwrap_or_default()))?;
        fsync_dir(path.parent().unwrap_or(dir)).map_err(|source| io_error(path, source))?;
    }
    Ok(())
}

fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).and_then(|()| fsync_parent(to)).map_err(|source| io_error(from, source))
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    rustix::fs::renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).map_err(|errno| match errno {
        // `OPNOTSUPP` and `NOTSUP` have the same value on Linux.
        errno if [Errno::INVAL, Errno::NOSYS, Errno::OPNOTSUPP, Errno::NOTSUP].contains(&errno) => io::Error::other(
            "its file system cannot swap two directories atomically; convert a copy on another one, such as ext4 \
             or XFS",
        ),
        other => other.into(),
    })
}
