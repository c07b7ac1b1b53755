//! A data directory while `--initial-cluster-state=auto` decides. Owns the file with the notes of that decision, and the
//! folders with the data of removed members.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::layout::{ETCD_FOLDER, MEMBER, NOTES, is_of_log, is_of_member};
use super::{DirectoryLock, Error, IDENTITY, LOCK, LOG, Places, RestoreMark, io_error, lock, replace_file};
use crate::config::Config;
use crate::storage::disk::{make_directory, sync_name};

const NOTES_NEW: &str = "auto.json.new";
/// The folders with the data of removed members begin with this, before the id.
const ASIDE: &str = "removed-";
/// The file in such a folder that names the history with all its writes. Without it, only an operator deletes the folder.
const COVERED_BY: &str = "covered-by";

/// The directory stays locked until this is dropped.
pub(crate) struct VacantDirectory {
    places: Places,
    lock: DirectoryLock,
}

impl VacantDirectory {
    /// Checks the directory as a start does, and creates its folders.
    ///
    /// # Errors
    /// See `Error`.
    pub fn lock(config: &Config) -> Result<Self, Error> {
        let places = Places::of(&config.data_dir, config.wal_dir.as_deref());
        if places.identity().exists() {
            places.check()?
        } else {
            super::prepare_first_start(config)?
        }
        Ok(Self { lock: lock(&places)?, places })
    }

    /// `false` when a volume was mounted over the directory, or its files were replaced.
    pub fn is_in_place(&self) -> bool {
        let file = |found: io::Result<fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
        file(fs::metadata(Places::of(&self.places.root, None).home.join(LOCK)))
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
        RestoreMark::set(&Places::of(&config.data_dir, config.wal_dir.as_deref()))?.remove()
    }

    /// Moves the data of the removed member into a folder, and returns its path. The identity moves last, so a start
    /// after a crash repeats the work.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_aside(&self, member: u64, covered_by: Option<u64>) -> Result<PathBuf, Error> {
        let Places { root, home, log } = &self.places;
        let name = format!("{ASIDE}{member:016x}");
        // A log outside may be on another disk.
        let log_aside = if *log == home.join(LOG) { home.join(&name).join(LOG) } else { log.join(&name) };
        let stays = |name: &str| {
            [IDENTITY, LOCK, LOG, ETCD_FOLDER, NOTES, NOTES_NEW, "lost+found"].contains(&name)
                || name.starts_with(ASIDE)
                || log.starts_with(home.join(name))
        };
        // The top of a data directory may have files of the user.
        let moves = |name: &str| !stays(name) && (home != root || is_of_member(name));
        let aside = home.join(&name);
        let mark =
            |tag: u64| replace_file(&aside, &format!("{COVERED_BY}.new"), COVERED_BY, &format!("{tag:x}"));
        let moved = move_entries(log, &log_aside, is_of_log)
            .and_then(|()| move_entries(home, &aside, moves))
            .and_then(|()| covered_by.map_or(Ok(()), mark))
            .and_then(|()| move_entries(home, &aside, |name| name == IDENTITY));
        moved.map_err(|source| io_error(&aside, source))?;
        Ok(aside)
    }

    /// # Errors
    /// `Io`.
    pub fn delete_aside(&self, member: u64) -> Result<(), Error> {
        let Places { root, home, log } = &self.places;
        let paths = [log, home, root].map(|folder| folder.join(format!("{ASIDE}{member:016x}")));
        for path in paths.iter().filter(|path| path.exists()) {
            tracing::info!(path = %path.display(), "deleting the data of a member that was removed earlier");
            fs::remove_dir_all(path)
                .and_then(|()| sync_name(path))
                .map_err(|source| io_error(path, source))?;
        }
        Ok(())
    }
}

/// The ids of the members whose data was set aside, from the oldest, each with the history that has all its writes.
pub(crate) fn aside_folders(root: &Path) -> Vec<(u64, Option<u64>)> {
    let number = |text: &str| u64::from_str_radix(text.trim_end(), 16).ok();
    let of_entry = |entry: fs::DirEntry| {
        let member = number(entry.file_name().to_str()?.strip_prefix(ASIDE)?)?;
        let covered_by =
            fs::read_to_string(entry.path().join(COVERED_BY)).ok().and_then(|text| number(&text));
        let is_own_name = entry.file_name() == *format!("{ASIDE}{member:016x}");
        is_own_name.then_some((entry.metadata().ok()?.modified().ok()?, member, covered_by))
    };
    let entries = [root.to_owned(), root.join(MEMBER)].into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut folders: Vec<_> = entries.filter_map(of_entry).collect();
    folders.sort_unstable();
    folders.into_iter().map(|(_, member, covered_by)| (member, covered_by)).collect()
}

/// The bytes that are free, or that the present member takes. `None` if the file system does not tell.
pub(crate) fn room_for_member(root: &Path) -> Option<u64> {
    fn used(path: &Path) -> u64 {
        let Ok(found) = fs::symlink_metadata(path) else { return 0 };
        let inside = found.is_dir().then(|| fs::read_dir(path)).into_iter().flatten().flatten().flatten();
        found.blocks() * 512 + inside.map(|entry| used(&entry.path())).sum::<u64>()
    }
    let places = Places::of(root, None);
    // The store may be a link to another disk.
    let store = fs::canonicalize(places.store()).ok();
    let found =
        rustix::fs::statvfs(store.as_ref().unwrap_or(&places.home)).ok().filter(|it| it.f_blocks > 0)?;
    Some(found.f_bavail.saturating_mul(found.f_frsize) + store.as_deref().map_or(0, used) + used(&places.log))
}

/// # Errors
/// `Io`. A missing file is `None`.
pub(crate) fn read_notes(root: &Path) -> Result<Option<Vec<u8>>, Error> {
    let path = root.join(MEMBER).join(NOTES);
    match fs::read(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(io_error(&path, source)),
    }
}

/// The notes are durable when this returns.
///
/// # Errors
/// `Io`.
pub(crate) fn write_notes(root: &Path, text: &str) -> Result<(), Error> {
    let folder = root.join(MEMBER);
    let written = make_directory(&folder).and_then(|()| replace_file(&folder, NOTES_NEW, NOTES, text));
    written.map_err(|source| io_error(&folder.join(NOTES), source))
}

/// Whether the member in a directory has lost its raft log.
pub(crate) fn lacks_log(config: &Config) -> bool {
    let places = Places::of(&config.data_dir, config.wal_dir.as_deref());
    super::identity(&places.root).is_ok_and(|identity| identity.has_log) && !places.has_segments()
}

/// Whether `member/` has only the files of a member that has waited, and has been stopped.
pub(super) fn is_abandoned(root: &Path) -> bool {
    let places = Places::of(root, None);
    let is_left_over = |entry: fs::DirEntry| {
        [NOTES, NOTES_NEW, LOCK].iter().any(|name| entry.file_name() == *name)
            || (entry.file_name() == LOG
                && fs::read_dir(entry.path()).is_ok_and(|mut log| log.next().is_none()))
    };
    places.home.join(NOTES).exists()
        && fs::read_dir(&places.home)
            .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_left_over)))
        && lock(&places).is_ok()
}

fn move_entries(from: &Path, to: &Path, moves: impl Fn(&str) -> bool) -> io::Result<()> {
    make_directory(from)?;
    make_directory(to)?;
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if moves(&entry.file_name().to_string_lossy()) {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    [to, from].into_iter().try_for_each(|folder| File::open(folder)?.sync_all())
}
