//! A data directory that has no member, or one that was removed, while `--initial-cluster-state=auto` decides. Owns the
//! file with the notes of that decision, and sets the data of a removed member aside.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::layout::{ETCD_FOLDER, MEMBER, is_of_log, is_of_member};
use super::{Error, IDENTITY, LOCK, LOG, Places, RestoreMark, io_error, lock, replace_file};
use crate::base::ids::MemberId;
use crate::config::Config;
use crate::storage::disk::{make_directory, sync_name};

/// Always in `member/`, so that it is deleted with the data.
const NOTES: &str = "auto.json";
const NOTES_NEW: &str = "auto.json.new";
/// The folders with the data of removed members begin with this, before the id.
const ASIDE: &str = "removed-";
/// A member may be removed many times, and its volume must not fill up.
const MAX_ASIDE: usize = 2;

/// See the module. The directory stays locked until this is dropped.
pub(crate) struct VacantDirectory {
    places: Places,
    _lock: File,
}

impl VacantDirectory {
    /// # Errors
    /// `Locked`, `Io`.
    pub fn lock(config: &Config) -> Result<Self, Error> {
        let places = Places::of(&config.data_dir, config.wal_dir.as_deref());
        Ok(Self { _lock: lock(&places)?, places })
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
    pub fn set_aside(&self, member: MemberId) -> Result<PathBuf, Error> {
        let Places { root, home, log } = &self.places;
        let name = format!("{ASIDE}{:016x}", member.0);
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
        let moved = move_entries(log, &log_aside, is_of_log)
            .and_then(|()| move_entries(home, &aside, moves))
            .and_then(|()| move_entries(home, &aside, |name| name == IDENTITY))
            .and_then(|()| prune(home, &name))
            .and_then(|()| prune(log, &name));
        moved.map_err(|source| io_error(&aside, source))?;
        Ok(aside)
    }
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
    places.identity().exists() && !places.has_segments()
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

/// Deletes the oldest folders of removed members, and never the one named `newest`.
fn prune(folder: &Path, newest: &str) -> io::Result<()> {
    let mut older = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let id = name.strip_prefix(ASIDE).filter(|id| id.len() == 16 && u64::from_str_radix(id, 16).is_ok());
        if id.is_some() && name != newest {
            older.push((entry.metadata()?.modified()?, entry.path()));
        }
    }
    older.sort_unstable();
    for (_, path) in older.iter().rev().skip(MAX_ASIDE - 1) {
        tracing::info!(path = %path.display(), "deleting the data of a member that was removed earlier");
        fs::remove_dir_all(path)?;
        sync_name(path)?;
    }
    Ok(())
}
