//! The file `member/backup.json`, in which a member persists its backup timeline and encryption key ID. With it, the
//! member can detect that the target has lost the backup, that the key file is gone, and that its data directory was
//! restored or copied. An unreadable file is treated as missing.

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
pub(crate) struct BackupState {
    pub timeline: u64,
    /// ID of the encryption key that this member last saw the backup use.
    pub key: Option<String>,
}

/// Where a member's data came from, such as a restore or a copy. It matters only until the cluster has started its own
/// timeline (history) in the backup.
#[derive(Default)]
pub(crate) struct MemberLineage {
    /// Hash of the cluster token and the initial peer URLs. A new timeline in the backup records it, to identify the
    /// cluster that started it.
    pub initial_cluster_hash: u64,
    /// The timelines that were superseded by the restore which created this member.
    pub replaces: Vec<TimelineEnd>,
    /// Whether the backup state file was written in another directory or with other peer URLs. A moved data directory
    /// cannot be distinguished from a copy.
    pub is_copy: bool,
    /// Whether the cluster has only this member. If so, a member whose data directory looks copied starts a new backup
    /// timeline without waiting to see whether a peer continues the old one.
    pub is_single_member: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredBackupState {
    target: String,
    #[serde(rename = "note")]
    state: BackupState,
    /// The timelines that were superseded by the restore which created this member. Cleared once the cluster has its
    /// own timeline.
    #[serde(default)]
    replaces: Vec<TimelineEnd>,
    /// Identifies the directory and peer URLs with which this file was written, to detect a copied data directory.
    /// `None` if a restore or an earlier release wrote the file.
    #[serde(rename = "place")]
    fingerprint: Option<String>,
}

/// Reads and writes a member's persisted state for one backup target. State that was recorded for another target is
/// ignored.
pub(crate) struct BackupStateFile {
    path: PathBuf,
    /// Detects a copied member. Consists of the creation time (or inode number) of the state file's directory, which
    /// changes when its files are copied, and the peer URLs, which change when the machine is cloned.
    fingerprint: Option<String>,
    target: String,
}

impl BackupStateFile {
    /// Locates the backup state file in `directory`. That must be the directory that stores the member's identity, so
    /// that wiping the member also deletes the file.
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

    /// Determines from the backup state file whether this member was restored or copied. The backup location recorded
    /// in the file is ignored, because a copy may reach the same backup through a different path.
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
        self.store(&StoredBackupState {
            target: self.target.clone(),
            state: state.clone(),
            replaces: Vec::new(),
            fingerprint: self.fingerprint.clone(),
        })
    }

    /// Writes the initial state file of a restored member. It lists the timelines that the restore supersedes, and
    /// refers to no target yet.
    pub fn record_restore(directory: &Path, replaces: &[TimelineEnd]) -> io::Result<()> {
        Self::new(directory, "", "").store(&StoredBackupState {
            target: String::new(),
            state: BackupState { timeline: 0, key: None },
            replaces: replaces.to_vec(),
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

    /// Replaces the state file atomically.
    fn store(&self, stored: &StoredBackupState) -> io::Result<()> {
        whole_file::replace(&self.path, &self.path.with_extension("json.new"), &serde_json::to_vec(stored)?)
    }
}

#[cfg(test)]
mod golden_tests;
