//! Replaces the files of etcd by those of Decklog, or the reverse. At any moment, exactly one of the programs can start.
//!
//! The new files are written to a second folder. One system call exchanges it with `member/`. Then the old files get
//! their final name. A log outside `member/` cannot be exchanged. Both logs share its folder for a while, because each
//! program ignores the names of the other's segments.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FlockOperation, RenameFlags};
use rustix::io::Errno;

use super::layout::{ETCD_DATABASE, ETCD_FOLDER, MEMBER, holds_etcd_data, is_of_member};
use super::ownership::ServiceUser;
use super::{Error, IDENTITY, LOG, Places, io_error};
use crate::base::system::is_mount_point;
use crate::storage::disk::{check_free, make_directory, sync_name, sync_names};

/// The program whose data a directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    Etcd,
    Decklog,
}

/// A data directory that no other conversion uses.
pub(crate) struct Exchange {
    root: PathBuf,
    /// `member/` and the folder of the log, without links.
    member: PathBuf,
    log: PathBuf,
    /// The folder of the new files. After the exchange, it has the old ones.
    staging: PathBuf,
    from: Program,
    locks: Vec<File>,
}

impl Program {
    /// The program that can start on a data directory. `None` if it holds no member.
    ///
    /// # Errors
    /// `Io`.
    pub fn of(root: &Path) -> Result<Option<Self>, Error> {
        if holds_etcd_data(&root.join(MEMBER))? {
            return Ok(Some(Self::Etcd));
        }
        Ok(Places::of(root, None).identity().exists().then_some(Self::Decklog))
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

    /// Whether a file in the folder of a log belongs to this program.
    fn owns_in_log(self, name: &str) -> bool {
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
    /// Prepares to replace the data of `from`. Changes nothing.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn lock(root: &Path, wal_dir: Option<&Path>, from: Program) -> Result<Self, Error> {
        let lock = File::open(root).map_err(|source| io_error(root, source))?;
        take_lock(root, lock.try_lock())?;
        let member = without_links(&root.join(MEMBER))?;
        let log = without_links(wal_dir.unwrap_or(&member.join(LOG)))?;
        let staging = staging_of(&member, from);
        Ok(Self { root: root.to_owned(), member, log, staging, from, locks: vec![lock] })
    }

    /// Whether a conversion from etcd was interrupted, before or after its exchange.
    pub fn import_has_begun(root: &Path) -> bool {
        without_links(&root.join(MEMBER)).is_ok_and(|member| staging_of(&member, Program::Etcd).exists())
    }

    /// The folder `member/`, and that of its log.
    pub fn folders(&self) -> (&Path, &Path) {
        (&self.member, &self.log)
    }

    /// Keeps etcd from starting. etcd locks its database, but not during a defragmentation. So its log is tried, too.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn lock_etcd(&mut self) -> Result<(), Error> {
        let path = self.member.join(ETCD_FOLDER).join(ETCD_DATABASE);
        let database = File::open(&path).map_err(|source| io_error(&path, source))?;
        take_lock(&self.root, database.try_lock())?;
        self.locks.push(database);
        for path in files_in(&self.log, |name| Program::Etcd.owns_in_log(name))? {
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

    /// Checks that the folders can be exchanged, and that the new data and the new log fit. Changes nothing.
    ///
    /// # Errors
    /// `Io`.
    pub fn check(&self, data_bytes: u64, log_bytes: u64) -> Result<(), Error> {
        let moved = [&self.member, &self.log].into_iter().filter(|folder| folder.starts_with(&self.member));
        if let Some(mounted) = moved.into_iter().find(|folder| is_mount_point(folder)) {
            let why = "it is a mount point, which cannot be replaced; mount the disk elsewhere, and link to a \
                directory on it";
            return Err(io_error(mounted, io::Error::other(why)));
        }
        let above = self.member.parent().unwrap_or(&self.root);
        let device = |folder: &Path| fs::metadata(folder).ok().map(|found| found.dev());
        // The data of an interrupted attempt is deleted first, so its space counts as free.
        let data_bytes =
            data_bytes.saturating_sub(if self.has_old_data() { 0 } else { bytes_in(&self.staging) });
        if self.has_log_outside() && device(&self.log) != device(above) {
            check_space(&self.log, log_bytes)?;
            return check_space(above, data_bytes);
        }
        check_space(above, data_bytes + log_bytes)
    }

    /// Creates empty folders for the new files. The caller has checked that the log is that of this member.
    ///
    /// # Errors
    /// `Io`.
    pub fn begin(&self) -> Result<Places, Error> {
        let reverse = Self {
            staging: staging_of(&self.member, self.from.other()),
            from: self.from.other(),
            root: self.root.clone(),
            member: self.member.clone(),
            log: self.log.clone(),
            locks: Vec::new(),
        };
        reverse.finish()?;
        if self.has_old_data() {
            rename(&self.staging, &self.kept_folder())?;
        }
        self.discard()?;
        self.set_log_aside(self.from.other())?;
        make_directory(&self.staging).map_err(|source| io_error(&self.staging, source))?;
        // After a take-over by root, Decklog continues as root. Only the folder keeps the owner, until the export.
        if let Some(user) = ServiceUser::of(&self.member).filter(|_| self.from == Program::Etcd) {
            user.give(&self.staging)?;
        }
        self.try_exchange()?;
        let log = match self.log.strip_prefix(&self.member) {
            Ok(inside) => self.staging.join(inside),
            Err(_outside) => self.log.clone(),
        };
        make_directory(&log).map_err(|source| io_error(&log, source))?;
        if self.member.join(LOG).is_symlink() && self.has_log_outside() {
            let link = self.staging.join(LOG);
            symlink(&log, &link).and_then(|()| sync_name(&link)).map_err(|source| io_error(&link, source))?;
        }
        Ok(Places { root: self.root.clone(), home: self.staging.clone(), log })
    }

    /// Deletes the new files of an attempt that has not reached the exchange.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard(&self) -> Result<(), Error> {
        if !self.staging.exists() || self.has_old_data() {
            return Ok(());
        }
        if self.has_log_outside() {
            for path in files_in(&self.log, |name| self.from.other().owns_in_log(name))? {
                fs::remove_file(&path).map_err(|source| io_error(&path, source))?;
            }
            sync_names(&self.log).map_err(|source| io_error(&self.log, source))?;
        }
        fs::remove_dir_all(&self.staging).map_err(|source| io_error(&self.staging, source))
    }

    /// Makes the new files the data of this directory. They must be durable.
    ///
    /// # Errors
    /// `Io`.
    pub fn commit(&self) -> Result<(), Error> {
        if let Some(user) = ServiceUser::of(&self.member).filter(|_| self.from == Program::Decklog) {
            self.give_export_to(user)?;
        }
        // The first releases have no such folder.
        make_directory(&self.member).map_err(|source| io_error(&self.member, source))?;
        let exchanged = exchange(&self.staging, &self.member).and_then(|()| sync_name(&self.member));
        exchanged.map_err(|source| io_error(&self.member, source))
    }

    /// Gives the old files their final place after the exchange, and returns the folders that now hold them. Does
    /// nothing if that is done.
    ///
    /// # Errors
    /// `Io`.
    pub fn finish(&self) -> Result<Vec<PathBuf>, Error> {
        // The first releases have their files at the top of the directory.
        let is_at_top = self.from == Program::Decklog && self.root.join(IDENTITY).exists();
        if !is_at_top && !self.has_old_data() {
            return Ok(Vec::new());
        }
        if !self.staging.exists() {
            // No export has made `member/`. etcd was started next to Decklog's files.
            return Err(Error::TwoMembers { path: self.root.display().to_string() });
        }
        let log = self.set_log_aside(self.from)?;
        let kept = self.kept_folder();
        if is_at_top {
            // The identity is last. Until then, a repeated call continues here.
            let is_old = |name: &str| name != IDENTITY && (is_of_member(name) || name == LOG);
            let old = files_in(&self.root, is_old)?;
            let in_use = |path: &&PathBuf| without_links(path).is_ok_and(|path| path == self.log);
            let old: Vec<_> =
                old.iter().filter(|path| !in_use(path) && !is_mount_point(path)).cloned().collect();
            move_into(&self.staging, &old)?;
            move_into(&self.staging, &[self.root.join(IDENTITY)])?;
        }
        rename(&self.staging, &kept)?;
        Ok(std::iter::once(kept).chain(log).collect())
    }

    /// etcd returns as the owner of `member/`, and could not use files of root.
    fn give_export_to(&self, user: ServiceUser) -> Result<(), Error> {
        if self.has_log_outside() {
            for path in files_in(&self.log, |name| Program::Etcd.owns_in_log(name))? {
                user.give(&path)?;
            }
        }
        user.give(&self.staging)
    }

    fn has_old_data(&self) -> bool {
        match self.from {
            Program::Etcd => holds_etcd_data(&self.staging).unwrap_or(true),
            Program::Decklog => self.staging.join(IDENTITY).exists(),
        }
    }

    fn has_log_outside(&self) -> bool {
        !self.log.starts_with(&self.member)
    }

    fn kept_folder(&self) -> PathBuf {
        unused(|number| with_suffix(&self.member, &format!(".{}-{number}", self.from.name())))
    }

    /// Moves a program's files in a log folder outside `member/` into a new folder there.
    fn set_log_aside(&self, program: Program) -> Result<Option<PathBuf>, Error> {
        let files = files_in(&self.log, |name| program.owns_in_log(name))?;
        if files.is_empty() || !self.has_log_outside() {
            return Ok(None);
        }
        let kept = unused(|number| self.log.join(format!("{}-{number}", program.name())));
        make_directory(&kept).map_err(|source| io_error(&kept, source))?;
        move_into(&kept, &files)?;
        Ok(Some(kept))
    }

    /// Some file systems cannot exchange folders. This finds out before the long work.
    fn try_exchange(&self) -> Result<(), Error> {
        let folders = ["a", "b"].map(|name| self.staging.join(name));
        let tried =
            folders.iter().try_for_each(fs::create_dir).and_then(|()| exchange(&folders[0], &folders[1]));
        tried
            .and_then(|()| folders.iter().try_for_each(fs::remove_dir))
            .map_err(|source| io_error(&self.root, source))
    }
}

fn staging_of(member: &Path, from: Program) -> PathBuf {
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

/// The absolute path without links. Its last parts need not exist.
fn without_links(path: &Path) -> Result<PathBuf, Error> {
    let path = std::path::absolute(path).map_err(|source| io_error(path, source))?;
    match (fs::canonicalize(&path), path.parent(), path.file_name()) {
        (Err(error), Some(above), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(without_links(above)?.join(name))
        }
        (found, ..) => found.map_err(|source| io_error(&path, source)),
    }
}

fn take_lock(root: &Path, tried: Result<(), TryLockError>) -> Result<(), Error> {
    tried.map_err(|error| match error {
        TryLockError::WouldBlock => Error::Locked { path: root.display().to_string() },
        TryLockError::Error(source) => io_error(root, source),
    })
}

fn check_space(folder: &Path, bytes: u64) -> Result<(), Error> {
    let found = rustix::fs::statvfs(folder).map_err(|errno| io_error(folder, errno.into()))?;
    let (needed, free) = (bytes.div_ceil(1 << 20), found.f_bavail.saturating_mul(found.f_frsize) >> 20);
    check_free(found, bytes).map_err(|full| {
        let why = format!(
            "the conversion needs {needed} MiB of free space, but only {free} MiB is available; the old data is \
             kept"
        );
        io_error(folder, io::Error::new(full.kind(), why))
    })
}

/// The disk space of the files below a folder.
fn bytes_in(folder: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        found => found.map_or(0, |found| found.blocks() * 512),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(bytes).sum()
}

/// The entries of a folder with such names. A missing folder has none.
fn files_in(folder: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, Error> {
    let entries = match fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|source| io_error(folder, source))?,
    };
    let wanted = entries.iter().filter(|entry| is_wanted(&entry.file_name().to_string_lossy()));
    Ok(wanted.map(fs::DirEntry::path).collect())
}

fn move_into(folder: &Path, paths: &[PathBuf]) -> Result<(), Error> {
    for path in paths {
        rename(path, &folder.join(path.file_name().unwrap_or_default()))?;
        sync_names(path.parent().unwrap_or(folder)).map_err(|source| io_error(path, source))?;
    }
    Ok(())
}

fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).and_then(|()| sync_name(to)).map_err(|source| io_error(from, source))
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    rustix::fs::renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).map_err(|errno| match errno {
        // The last two are the same on Linux.
        errno if [Errno::INVAL, Errno::NOSYS, Errno::OPNOTSUPP, Errno::NOTSUP].contains(&errno) => io::Error::other(
            "its file system cannot swap two directories atomically; convert a copy on another one, such as ext4 \
             or XFS",
        ),
        other => other.into(),
    })
}
