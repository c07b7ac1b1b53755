//! Operations on a data directory whose member is not open, while the startup decision runs. This module manages
//! `member/auto.json`, which holds that decision's persisted state, and the `removed-ID` directories, which hold the
//! data of removed members.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::layout::{ETCD_SNAP_DIR, MEMBER, STARTUP_STATE, is_member_file, is_wal_file};
use super::{
    DataDirPaths, DirectoryLock, Error, IDENTITY, LOCK, LOG, RestoreMark, io_error, lock, replace_file,
};
use crate::config::Config;
use crate::storage::disk::{fsync_parent, make_directory};

const STARTUP_STATE_NEW: &str = "auto.json.new";
/// The name prefix of a directory with the data of a removed member. The member ID follows it.
const ASIDE_PREFIX: &str = "removed-";
/// The file in a `removed-ID` directory that identifies a cluster history with all of that member's writes. Without
/// this file, only an operator deletes the directory.
const COVERED_BY: &str = "covered-by";

/// A data directory whose member, if any, has not been opened. It stays locked until this value is dropped.
pub(crate) struct UnopenedDir {
    paths: DataDirPaths,
    lock: DirectoryLock,
}

impl UnopenedDir {
    /// Runs the same checks as opening the data directory, creates its subdirectories if it is new, and locks it.
    ///
    /// # Errors
    /// See `Error`.
    pub fn lock(config: &Config) -> Result<Self, Error> {
        let paths = DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref());
        if paths.identity().exists() {
            paths.check()?
        } else {
            super::prepare_first_start(config)?
        }
        Ok(Self { lock: lock(&paths)?, paths })
    }

    /// Returns whether the locked file is still the data directory's lock file. It is not if a volume was mounted over
    /// the directory, or if its files were replaced.
    pub fn is_still_locked(&self) -> bool {
        let file = |metadata: io::Result<fs::Metadata>| {
            metadata.ok().map(|metadata| (metadata.dev(), metadata.ino()))
        };
        file(fs::metadata(DataDirPaths::of(&self.paths.root, None).member_dir.join(LOCK)))
            == file(self.lock.0.metadata())
    }

    /// Removes the data of a restore that has not finished.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn discard_restore(config: &Config) -> Result<(), Error> {
        if !RestoreMark::is_in(&config.data_dir) {
            return Ok(());
        }
        RestoreMark::set(&DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref()))?.remove()
    }

    /// Moves the data of the removed member to `removed-ID`, and returns that path. The identity file moves last, so
    /// that a restart after a crash repeats the operation.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_aside(&self, member: u64, covered_by: Option<u64>) -> Result<PathBuf, Error> {
        let DataDirPaths { root, member_dir, wal_dir } = &self.paths;
        let name = format!("{ASIDE_PREFIX}{member:016x}");
        // A WAL in another location may be on another disk, so it is set aside within its own directory.
        let wal_aside = if *wal_dir == member_dir.join(LOG) {
            member_dir.join(&name).join(LOG)
        } else {
            wal_dir.join(&name)
        };
        let stays = |name: &str| {
            [IDENTITY, LOCK, LOG, ETCD_SNAP_DIR, STARTUP_STATE, STARTUP_STATE_NEW, "lost+found"]
                .contains(&name)
                || name.starts_with(ASIDE_PREFIX)
                || wal_dir.starts_with(member_dir.join(name))
        };
        // In the old layout, the member's files share the top level with unrelated files, which must stay.
        let moves = |name: &str| !stays(name) && (member_dir != root || is_member_file(name));
        let aside = member_dir.join(&name);
        let mark =
            |tag: u64| replace_file(&aside, &format!("{COVERED_BY}.new"), COVERED_BY, &format!("{tag:x}"));
        let moved = move_entries(wal_dir, &wal_aside, is_wal_file)
            .and_then(|()| move_entries(member_dir, &aside, moves))
            .and_then(|()| covered_by.map_or(Ok(()), mark))
            .and_then(|()| move_entries(member_dir, &aside, |name| name == IDENTITY));
        moved.map_err(|source| io_error(&aside, source))?;
        Ok(aside)
    }

    /// Deletes the `removed-ID` directories of a former member, including the one in the WAL directory.
    ///
    /// # Errors
    /// `Io`.
    pub fn delete_set_aside(&self, member: u64) -> Result<(), Error> {
        let DataDirPaths { root, member_dir, wal_dir } = &self.paths;
        let dirs = [wal_dir, member_dir, root].map(|dir| dir.join(format!("{ASIDE_PREFIX}{member:016x}")));
        for path in dirs.iter().filter(|path| path.exists()) {
            tracing::info!(path = %path.display(), "deleting the data of a member that was removed earlier");
            fs::remove_dir_all(path)
                .and_then(|()| fsync_parent(path))
                .map_err(|source| io_error(path, source))?;
        }
        Ok(())
    }
}

/// Lists the `removed-ID` directories, oldest first. Returns each one's member ID and, if known, the ID of the cluster
/// history that has all its writes.
pub(crate) fn set_aside_dirs(root: &Path) -> Vec<(u64, Option<u64>)> {
    let number = |text: &str| u64::from_str_radix(text.trim_end(), 16).ok();
    let of_entry = |entry: fs::DirEntry| {
        let member = number(entry.file_name().to_str()?.strip_prefix(ASIDE_PREFIX)?)?;
        let covered_by =
            fs::read_to_string(entry.path().join(COVERED_BY)).ok().and_then(|text| number(&text));
        let is_canonical = entry.file_name() == *format!("{ASIDE_PREFIX}{member:016x}");
        is_canonical.then_some((entry.metadata().ok()?.modified().ok()?, member, covered_by))
    };
    let entries = [root.to_owned(), root.join(MEMBER)].into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut dirs: Vec<_> = entries.filter_map(of_entry).collect();
    dirs.sort_unstable();
    dirs.into_iter().map(|(_, member, covered_by)| (member, covered_by)).collect()
}

/// Returns the space available to a new member: the free bytes, plus those that the current store and WAL occupy.
/// Returns `None` if the file system does not report its free space.
pub(crate) fn space_for_member(root: &Path) -> Option<u64> {
    fn used(path: &Path) -> u64 {
        let Ok(stats) = fs::symlink_metadata(path) else { return 0 };
        let inside = stats.is_dir().then(|| fs::read_dir(path)).into_iter().flatten().flatten().flatten();
        stats.blocks() * 512 + inside.map(|entry| used(&entry.path())).sum::<u64>()
    }
    let paths = DataDirPaths::of(root, None);
    // The store may be a symbolic link to another disk.
    let store = fs::canonicalize(paths.store()).ok();
    let stats =
        rustix::fs::statvfs(store.as_ref().unwrap_or(&paths.member_dir)).ok().filter(|it| it.f_blocks > 0)?;
    Some(
        stats.f_bavail.saturating_mul(stats.f_frsize)
            + store.as_deref().map_or(0, used)
            + used(&paths.wal_dir),
    )
}

/// Reads `member/auto.json`, or returns `None` if it is missing.
///
/// # Errors
/// `Io`.
pub(crate) fn read_startup_state(root: &Path) -> Result<Option<Vec<u8>>, Error> {
    let path = root.join(MEMBER).join(STARTUP_STATE);
    match fs::read(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(io_error(&path, source)),
    }
}

/// Replaces `member/auto.json`. The file is durable when this returns.
///
/// # Errors
/// `Io`.
pub(crate) fn write_startup_state(root: &Path, text: &str) -> Result<(), Error> {
    let dir = root.join(MEMBER);
    let written =
        make_directory(&dir).and_then(|()| replace_file(&dir, STARTUP_STATE_NEW, STARTUP_STATE, text));
    written.map_err(|source| io_error(&dir.join(STARTUP_STATE), source))
}

/// Returns whether the member in the data directory has lost its WAL.
pub(crate) fn lacks_wal(config: &Config) -> bool {
    let paths = DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref());
    super::identity(&paths.root).is_ok_and(|identity| identity.has_log) && !paths.has_segments()
}

/// Returns whether `member/` contains only the files of a process that waited to become a member and is no longer
/// running.
pub(super) fn is_abandoned(root: &Path) -> bool {
    let paths = DataDirPaths::of(root, None);
    let is_left_over = |entry: fs::DirEntry| {
        [STARTUP_STATE, STARTUP_STATE_NEW, LOCK].iter().any(|name| entry.file_name() == *name)
            || (entry.file_name() == LOG
                && fs::read_dir(entry.path()).is_ok_and(|mut log| log.next().is_none()))
    };
    paths.member_dir.join(STARTUP_STATE).exists()
        && fs::read_dir(&paths.member_dir)
            .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_left_over)))
        && lock(&paths).is_ok()
}

fn move_entries(from: &Path, to: &Path, moves: impl Fn(&str) -> bool) -> io::Result<()> {
    make_directory(from)?;
    make_directory(to)?;
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if moves(&entry.file_name().to_string_lossy()) {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    [to, from].into_iter().try_for_each(|dir| File::open(dir)?.sync_all())
}
