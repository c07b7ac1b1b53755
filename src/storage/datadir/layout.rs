//! The places of a member's files, and the checks before a start touches them. A new directory has all its data below
//! `member/`, as with etcd. Runbooks delete that folder to reset a member, and installers look for it. A directory with
//! `decklog.json` at its top keeps its files there. So the release that created it can still open it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::{
    Error, IDENTITY, LOCK, LOG, STORE, diverged, full_path, io_error, known, lost_stores, replace_file,
    v2_data, votes,
};
use crate::storage::check_writable;
use crate::storage::disk::{make_directory, make_private};

pub(super) const MEMBER: &str = "member";
/// The notes of the start. Always in `member/`, so that they are deleted with the data.
pub(super) const NOTES: &str = "auto.json";
/// All that a member keeps next to its log. A file has the ending `.new` while it is written.
const FILES_OF_MEMBER: [&str; 11] = [
    IDENTITY,
    LOCK,
    STORE,
    known::FILE,
    NOTES,
    votes::FILE,
    diverged::FILE,
    v2_data::FILE,
    "backup.json",
    "backup.unsaved",
    "etcd-versions",
];
/// The folder of etcd's database below `member/`, and the name of that file.
pub(super) const ETCD_FOLDER: &str = "snap";
pub(super) const ETCD_DATABASE: &str = "db";
/// The text in place of etcd's database. etcd refuses to start on it. Without it, etcd could serve an empty store.
const NOTE: &str = "This directory holds data of Decklog. This file only keeps etcd out. It is NOT a backup: use \
                    etcdctl snapshot save FILE.\nTo move to etcd, run: decklog export DATA-DIR";
const _: () = assert!(NOTE.len() == 166, "a damaged note of any release is recognized by its length");
/// Every wording of the note begins with this.
const NOTE_START: &[u8] = b"This directory holds data of Decklog.";

#[derive(Debug)]
pub(crate) struct Places {
    /// The data directory.
    pub root: PathBuf,
    /// The folder of the identity and the store: `member/`, or the data directory itself.
    pub home: PathBuf,
    pub log: PathBuf,
}

impl Places {
    pub fn of(root: &Path, wal_dir: Option<&Path>) -> Self {
        let home = if root.join(IDENTITY).exists() { root.to_owned() } else { root.join(MEMBER) };
        let log = wal_dir.map_or_else(|| home.join(LOG), Path::to_owned);
        Self { root: root.to_owned(), home, log }
    }

    pub fn identity(&self) -> PathBuf {
        self.home.join(IDENTITY)
    }

    pub fn store(&self) -> PathBuf {
        self.home.join(STORE)
    }

    /// Refuses data that a start would hide, and files that this process cannot write. Other files do not matter.
    pub(super) fn check(&self) -> Result<(), Error> {
        if let Err(source) = fs::read_dir(&self.root)
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(io_error(&self.root, source));
        }
        self.check_access()?;
        let (member, path) = (self.root.join(MEMBER), self.root.display().to_string());
        if holds_etcd_data(&member)? {
            return Err(Error::Etcd { path });
        }
        if self.home != member && member.join(IDENTITY).exists() {
            return Err(Error::TwoMembers { path });
        }
        if self.identity().exists() { self.check_log_was_moved() } else { self.check_no_remains() }
    }

    /// Creates the folders, without the log's.
    pub fn create(&self) -> Result<(), Error> {
        create_folder(&self.root).and_then(|()| create_folder(&self.home))
    }

    pub(super) fn create_with_log(&self) -> Result<(), Error> {
        self.create().and_then(|()| create_folder(&self.log))
    }

    /// Puts the note in place of etcd's database, unless it is there.
    pub fn keep_etcd_out(&self) -> Result<(), Error> {
        let folder = self.home.join(ETCD_FOLDER);
        let has_note = fs::metadata(folder.join(ETCD_DATABASE)).is_ok_and(|found| found.len() > 0);
        if has_note || self.home == self.root {
            return Ok(());
        }
        let written =
            make_directory(&folder).and_then(|()| replace_file(&folder, "db.new", ETCD_DATABASE, NOTE));
        written.map_err(|source| io_error(&folder, source))
    }

    /// Closes the member's files to other users. Earlier releases, and tools that copy, leave them readable.
    pub(super) fn make_private(&self) {
        make_private(&self.home, &|name| is_of_member(name) || name.starts_with(lost_stores::PREFIX));
        // The store may be a link to another disk.
        make_private(&self.store(), &|_| true);
        make_private(&self.log, &is_of_log);
    }

    /// An operator may have mounted a disk for the log at the top of the directory.
    pub(super) fn warn_about_unused_log(&self) {
        let unused = self.root.join(LOG);
        if self.home != self.root && self.log == self.home.join(LOG) && unused.is_dir() {
            tracing::warn!(path = %unused.display(), "this directory is not used, because the WAL is in member/wal");
        }
    }

    /// Refuses files that this process cannot write, for example those of another user.
    fn check_access(&self) -> Result<(), Error> {
        let checked = match self.home.exists() {
            true => check_writable(&self.home, &is_of_member),
            false => check_writable(&self.root, &|_| false),
        };
        checked.and_then(|()| check_writable(&self.log, &is_of_log)).map_err(|(path, source)| {
            match fs::metadata(&path) {
                Ok(found) if source.kind() == io::ErrorKind::PermissionDenied => {
                    let (owner, user) = (found.uid(), rustix::process::geteuid().as_raw());
                    Error::NotWritable { path: full_path(&path), owner, user, source }
                }
                _ => io_error(&path, source),
            }
        })
    }

    /// Refuses a `--wal-dir` that was added without moving the log there. The log would otherwise count as lost, and a
    /// repair or `--force-new-cluster` would discard the acknowledged writes that only the log has.
    fn check_log_was_moved(&self) -> Result<(), Error> {
        let usual = Self::of(&self.root, None);
        if self.has_segments() || !usual.has_segments() {
            return Ok(());
        }
        let (usual, given) = (full_path(&usual.log), full_path(&self.log));
        let why = format!(
            "its WAL is in {usual}, but --wal-dir is {given}, which has none. Move the WAL files there, or remove \
             --wal-dir. If {usual} is only an old copy, move it aside, and check that the disk of {given} is \
             mounted"
        );
        Err(io_error(&self.root, io::Error::other(why)))
    }

    /// Without an identity, the start makes a new member. It must not take the place of one whose data is still there.
    fn check_no_remains(&self) -> Result<(), Error> {
        let foreign = |path: PathBuf| Err(Error::Foreign { path: path.display().to_string() });
        let is_of_store =
            |name: &str| name == "CURRENT" || name.starts_with("db-") || name.starts_with("blocks-");
        if holds(&self.root.join(LOG), is_of_log)
            && self.root.join(ETCD_FOLDER).is_dir()
            && holds_etcd_data(&self.root)?
        {
            let why = "this is etcd's member/ directory; set --data-dir to its parent";
            return Err(io_error(&self.root, io::Error::other(why)));
        }
        for folder in [&self.home, &self.root] {
            if holds(&folder.join(STORE), is_of_store) {
                return foreign(folder.join(STORE));
            }
            if folder.join(known::FILE).exists() {
                return foreign(folder.join(known::FILE));
            }
            if folder.join(LOG) != self.log && holds(&folder.join(LOG), is_of_log) {
                return foreign(folder.join(LOG));
            }
        }
        if holds(&self.log, is_of_log) {
            return Err(Error::ForeignLog { path: self.log.display().to_string() });
        }
        Ok(())
    }

    /// When a segment of the log was last changed.
    pub fn log_written_at(&self) -> Option<SystemTime> {
        let entries = self.log.read_dir().ok()?.flatten();
        let segments = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(".wal"));
        segments.filter_map(|segment| segment.metadata().ok()?.modified().ok()).max()
    }

    pub fn has_segments(&self) -> bool {
        holds(&self.log, |name| name.ends_with(".wal"))
    }
}

/// A missing permission is not reported as `NotWritable`, whose advice is a recursive `chown`. The folder above may be a
/// shared one, such as `/var/lib`.
fn create_folder(folder: &Path) -> Result<(), Error> {
    let Err(source) = make_directory(folder) else { return Ok(()) };
    let path = full_path(folder);
    let nearest =
        Path::new(&path).ancestors().find_map(|above| Some((above, fs::metadata(above).ok()?.uid())));
    match nearest {
        Some((above, owner)) if source.kind() == io::ErrorKind::PermissionDenied && !folder.exists() => {
            let (above, user) = (above.display(), rustix::process::geteuid().as_raw());
            let why = format!(
                "Permission denied in {above}, which belongs to user {owner}; create the directory for user {user}, or \
                 let that user write there"
            );
            Err(Error::Io { path, source: io::Error::new(source.kind(), why) })
        }
        _ => Err(io_error(folder, source)),
    }
}

pub(super) fn is_of_member(name: &str) -> bool {
    FILES_OF_MEMBER.contains(&name.strip_suffix(".new").unwrap_or(name))
}

pub(super) fn is_of_log(name: &str) -> bool {
    name.ends_with(".wal") || name.ends_with(".spare") || name.ends_with(".kept")
}

/// Whether a folder has an entry with such a name. Counts an unreadable one as empty: `check_access` reports the error.
fn holds(folder: &Path, is_wanted: impl Fn(&str) -> bool) -> bool {
    let is_wanted = |entry: fs::DirEntry| is_wanted(&entry.file_name().to_string_lossy());
    folder.read_dir().is_ok_and(|entries| entries.flatten().any(is_wanted))
}

/// Whether `member/` has a database, a snapshot or a log of etcd. The names of its segments have two numbers.
pub(super) fn holds_etcd_data(member: &Path) -> Result<bool, Error> {
    let folder = member.join(ETCD_FOLDER);
    let (database, mut start) = (folder.join(ETCD_DATABASE), Vec::new());
    let read =
        File::open(&database).and_then(|file| file.take(NOTE_START.len() as u64).read_to_end(&mut start));
    if let Err(source) = read
        && source.kind() != io::ErrorKind::NotFound
    {
        return Err(io_error(&database, source));
    }
    // Damage leaves the note its length or its beginning. No database of etcd is that short.
    let has_its_length = fs::metadata(&database).is_ok_and(|found| found.len() == NOTE.len() as u64 + 1);
    Ok(!(NOTE_START.starts_with(&start) || has_its_length)
        || holds(&folder, |name| name.ends_with(".snap") || name.ends_with(".snap.db"))
        || holds(&member.join(LOG), |name| name.ends_with(".wal") && name.contains('-')))
}
