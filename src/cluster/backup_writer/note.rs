//! The note of a member about its continuous backup. It shows that a target has lost the backup, that the member has
//! lost its key file, and that its directory was restored or copied. A file that cannot be read counts as none.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::backup::TimelineEnd;
use crate::base::whole_file;

const FILE: &str = "backup.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupNote {
    pub timeline: u64,
    /// The id of the newest key that the backup was seen with.
    pub key: Option<String>,
}

/// Where the data of a member comes from, until its cluster has a timeline of its own.
#[derive(Default)]
pub(crate) struct MemberLineage {
    /// These two are as in `TimelineOrigin`.
    pub founders: u64,
    pub replaces: Vec<TimelineEnd>,
    /// The note was written in another directory, or under other peer URLs. A move looks the same.
    pub is_copy: bool,
    /// No other member could continue the timeline of a copy.
    pub is_alone: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredNote {
    target: String,
    note: BackupNote,
    /// The timelines that a restore has replaced. It stays until the cluster has its own timeline.
    #[serde(default)]
    replaces: Vec<TimelineEnd>,
    /// See `BackupNoteFile::place`. Earlier releases and restores write none.
    place: Option<String>,
}

/// The place of the note about one target. A note about another target does not count.
pub(crate) struct BackupNoteFile {
    path: PathBuf,
    /// The birth of the folder, which a copy of its files changes, and the peer URLs, which a cloned machine changes.
    place: Option<String>,
    target: String,
}

impl BackupNoteFile {
    /// `folder` has the identity of the member, so the note is deleted with its data.
    pub fn new(folder: &Path, target: &str, peer_urls: &str) -> Self {
        let birth = folder.metadata().ok().map(|found| {
            let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            created.filter(|since| !since.is_zero()).map_or(found.ino().into(), |since| since.as_nanos())
        });
        let place = birth.map(|birth| format!("{birth} {peer_urls}"));
        Self { path: folder.join(FILE), place, target: target.trim_end_matches('/').to_owned() }
    }

    pub fn read(&self) -> Option<BackupNote> {
        self.load().filter(|stored| stored.target == self.target).map(|stored| stored.note)
    }

    /// The target does not count here, because a copy may reach the same one by another path.
    pub fn lineage(&self, founders: u64, members: usize) -> MemberLineage {
        let (replaces, place) = self.load().map(|stored| (stored.replaces, stored.place)).unwrap_or_default();
        MemberLineage {
            founders,
            replaces,
            is_copy: place.is_some() && place != self.place,
            is_alone: members == 1,
        }
    }

    pub fn write(&self, note: &BackupNote) -> io::Result<()> {
        let (target, place) = (self.target.clone(), self.place.clone());
        self.store(&StoredNote { target, note: note.clone(), replaces: Vec::new(), place })
    }

    /// Writes the first note of a restored member, which is about no target yet.
    pub fn note_restore(folder: &Path, replaces: &[TimelineEnd]) -> io::Result<()> {
        let (note, replaces) = (BackupNote { timeline: 0, key: None }, replaces.to_vec());
        Self::new(folder, "", "").store(&StoredNote { target: String::new(), note, replaces, place: None })
    }

    fn load(&self) -> Option<StoredNote> {
        match fs::read(&self.path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(stored) => Some(stored),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "ignoring the local backup state file");
                None
            }
        }
    }

    /// Replaces the file as a whole.
    fn store(&self, stored: &StoredNote) -> io::Result<()> {
        whole_file::replace(&self.path, &self.path.with_extension("json.new"), &serde_json::to_vec(stored)?)
    }
}

#[cfg(test)]
mod golden_tests;
