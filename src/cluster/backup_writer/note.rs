//! The note of a member about its continuous backup. It shows that a target has lost the backup, or that the member has
//! lost its key file. Nothing else depends on it, so a file that cannot be read counts as none.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::backup::TimelineEnd;
use crate::storage::disk::{private_file, sync_name};

const FILE: &str = "backup.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupNote {
    pub timeline: u64,
    /// The id of the newest key that the backup was seen with.
    pub key: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredNote {
    target: String,
    note: BackupNote,
    /// The timelines that a restore has replaced. It stays until the cluster has its own timeline.
    #[serde(default)]
    replaces: Vec<TimelineEnd>,
}

/// The place of the note about one target. A note about another target does not count.
pub(crate) struct BackupNoteFile {
    path: PathBuf,
    target: String,
}

impl BackupNoteFile {
    /// `folder` has the identity of the member, so the note is deleted with its data.
    pub fn new(folder: &Path, target: &str) -> Self {
        Self { path: folder.join(FILE), target: target.trim_end_matches('/').to_owned() }
    }

    pub fn read(&self) -> Option<BackupNote> {
        match fs::read(&self.path).and_then(|text| Ok(serde_json::from_slice::<StoredNote>(&text)?)) {
            Ok(stored) => Some(stored.note).filter(|_| stored.target == self.target),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "ignoring the note about the backup");
                None
            }
        }
    }

    pub fn write(&self, note: &BackupNote) -> io::Result<()> {
        self.store(&StoredNote { target: self.target.clone(), note: note.clone(), replaces: Vec::new() })
    }

    /// Writes the first note of a restored member, which is about no target yet.
    pub fn note_restore(folder: &Path, replaces: &[TimelineEnd]) -> io::Result<()> {
        let note = BackupNote { timeline: 0, key: None };
        Self::new(folder, "").store(&StoredNote { target: String::new(), note, replaces: replaces.to_vec() })
    }

    /// Replaces the file as a whole.
    fn store(&self, stored: &StoredNote) -> io::Result<()> {
        let draft = self.path.with_extension("json.new");
        let mut file = private_file().truncate(true).open(&draft)?;
        file.write_all(&serde_json::to_vec(stored)?)?;
        file.sync_all()?;
        fs::rename(&draft, &self.path)?;
        sync_name(&self.path)
    }
}
