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
#[serde(expecting = "struct BackupNote")]
pub(crate) struct BackupState {
    pub timeline: u64,
    /// The id of the newest key that the backup was seen with.
    pub key: Option<String>,
}

/// Where the data of a member comes from, until its cluster has a timeline of its own.
#[derive(Default)]
pub(crate) struct MemberLineage {
    /// These two are as in `TimelineOrigin`.
    pub initial_cluster_hash: u64,
    pub replaces: Vec<TimelineEnd>,
    /// The note was written in another directory, or under other peer URLs. A move looks the same.
    pub is_copy: bool,
    /// No other member could continue the timeline of a copy.
    pub is_single_member: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(expecting = "struct StoredNote")]
struct StoredBackupState {
    target: String,
    #[serde(rename = "note")]
    state: BackupState,
    /// The timelines that a restore has replaced. It stays until the cluster has its own timeline.
    #[serde(default)]
    replaces: Vec<TimelineEnd>,
    /// See `BackupNoteFile::place`. Earlier releases and restores write none.
    #[serde(rename = "place")]
    fingerprint: Option<String>,
}

/// The place of the note about one target. A note about another target does not count.
pub(crate) struct BackupStateFile {
    path: PathBuf,
    /// The birth of the folder, which a copy of its files changes, and the peer URLs, which a cloned machine changes.
    fingerprint: Option<String>,
    target: String,
}

impl BackupStateFile {
    /// `folder` has the identity of the member, so the note is deleted with its data.
    pub fn new(directory: &Path, target: &str, peer_urls: &str) -> Self {
        let directory_id = directory.metadata().ok().map(|metadata| {
            let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            created.filter(|since| !since.is_zero()).map_or(metadata.ino().into(), |since| since.as_nanos())
        });
        let fingerprint = directory_id.map(|directory_id| format!("{directory_id} {peer_urls}"));
        Self { path: directory.join(FILE), fingerprint, target: target.trim_end_matches('/').to_owned() }
    }

    pub fn read(&self) -> Option<BackupState> {
        self.load().filter(|stored| stored.target == self.target).map(|stored| stored.state)
    }

    /// The target does not count here, because a copy may reach the same one by another path.
    pub fn lineage(&self, initial_cluster_hash: u64, members: usize) -> MemberLineage {
        let (replaces, fingerprint) =
            self.load().map(|stored| (stored.replaces, stored.fingerprint)).unwrap_or_default();
        MemberLineage {
            initial_cluster_hash,
            replaces,
            is_copy: fingerprint.is_some() && fingerprint != self.fingerprint,
            is_single_member: members == 1,
        }
    }

    pub fn write(&self, state: &BackupState) -> io::Result<()> {
        let (target, fingerprint) = (self.target.clone(), self.fingerprint.clone());
        self.store(&StoredBackupState { target, state: state.clone(), replaces: Vec::new(), fingerprint })
    }

    /// Writes the first note of a restored member, which is about no target yet.
    pub fn record_restore(directory: &Path, replaces: &[TimelineEnd]) -> io::Result<()> {
        let (state, replaces) = (BackupState { timeline: 0, key: None }, replaces.to_vec());
        Self::new(directory, "", "").store(&StoredBackupState {
            target: String::new(),
            state,
            replaces,
            fingerprint: None,
        })
    }

    fn load(&self) -> Option<StoredBackupState> {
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
    fn store(&self, stored: &StoredBackupState) -> io::Result<()> {
        whole_file::replace(&self.path, &self.path.with_extension("json.new"), &serde_json::to_vec(stored)?)
    }
}

#[cfg(test)]
mod golden_tests;
