//! Everything that the decision of a start depends on, as plain data.

use std::time::Duration;

use super::persisted::{Damage, PersistedState};
use super::report::{ClusterView, ListedMember, PeerResponse};
use super::waits::Wait;

/// The flags that the decision depends on.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartFlags {
    pub name: String,
    pub urls: Vec<String>,
    /// The names and URLs of `--initial-cluster`, ordered by name.
    pub initial_members: Vec<ListedMember>,
    pub token: String,
    pub service: Option<String>,
    /// `None` with `--initial-cluster-state=auto`.
    pub fixed_state: Option<FixedClusterState>,
    pub takes_over: bool,
    /// `--standby`.
    pub is_standby: bool,
    /// `--expect-data` or `--accept-restore`.
    pub expects_data: bool,
    /// `--accept-restore`.
    pub accepts_restore: bool,
    /// `--force-new-cluster`.
    pub force_new_cluster: bool,
    /// `--continue-alone`.
    pub recovery_code: Option<String>,
    /// The `Rival::tag` in `--resume`.
    pub resume_code: Option<u64>,
    /// Set if `--initial-cluster` has other URLs for this member than it advertises.
    pub url_mismatch: Option<String>,
    /// No peer listener takes plain text.
    pub needs_tls: bool,
    /// How long a silent learner may keep this member from joining.
    pub grace_period: Duration,
}

/// The meaning of an empty directory without `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FixedClusterState {
    New,
    Existing,
    Rejoin,
}

/// The content of the data directory.
#[derive(Clone, Debug)]
pub(crate) enum Directory {
    Empty,
    /// A restore into it has not finished.
    Restoring,
    /// `is_fresh`: no election has followed its restore.
    Etcd {
        is_fresh: bool,
    },
    /// A take-over has not finished.
    Importing,
    /// Opening it fails, and names the cause.
    Unreadable,
    Member(Box<LocalMember>),
}

#[derive(Clone, Debug)]
pub(crate) struct LocalMember {
    pub view: ClusterView,
    pub state: DataState,
}

/// The source of a member's view of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataState {
    /// Only the small files were read. They have the ids, and a list of members that may be a second old.
    MetadataOnly,
    /// The same, and the raft log is missing.
    WalMissing,
    /// The log and the store were read, as far as they can be.
    Inspected,
    Running,
}

/// The space on the volume of the data directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskSpace {
    /// The free bytes, and those of the present store. `None` if the file system does not tell.
    pub bytes: Option<u64>,
    /// From the oldest.
    pub set_aside: Vec<SetAsideDir>,
}

/// A folder with the data of an earlier member.
#[derive(Clone, Debug)]
pub(crate) struct SetAsideDir {
    pub member: u64,
    /// The history that is known to have all its writes.
    pub covered_by: Option<u64>,
}

/// The content of `--backup-to`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum BackupContent {
    /// There is no such flag, or the backup has no timeline.
    Empty,
    /// The point that the founders restore.
    Restorable(String),
    /// It has data or may have some, and the text says why that is not restored.
    Blocked(String),
}

/// What `--backup-to` has of this cluster. The numbers are 0 if there is no backup, or it cannot be read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackupEnd {
    pub revision: i64,
    /// How many segments were ever written.
    pub segments: u64,
    /// By the clock of this host.
    pub read_at: u64,
}

/// The input of one decision. The directory and its notes are read after the answers have arrived.
pub(crate) struct RoundInput<'a> {
    pub directory: &'a Directory,
    pub persisted: Option<&'a PersistedState>,
    pub space: &'a DiskSpace,
    /// Why the last step `Serve` could not open the member.
    pub damage: Option<&'a Damage>,
    /// Only after the step `Ask`.
    pub responses: Option<&'a [PeerResponse]>,
    /// `None` if it has not been read lately.
    pub backup: Option<&'a BackupContent>,
    /// `None` if it has not been read lately.
    pub backup_end: Option<BackupEnd>,
    /// The time since the start of this process.
    pub uptime: Duration,
    /// Milliseconds since 1970.
    pub clock: u64,
    /// A random number other than 0, in case a new id is needed.
    pub random: u64,
}

impl StartFlags {
    /// This member's name and URLs, without an id.
    pub fn as_member(&self) -> ListedMember {
        ListedMember { name: self.name.clone(), urls: self.urls.clone(), ..ListedMember::default() }
    }

    pub fn is_initial_member(&self) -> bool {
        self.initial_members.iter().any(|member| member.name == self.name)
    }

    /// The refusal for a standby whose other flags would bootstrap a cluster. It applies to a directory without a member.
    pub fn standby_bootstrap_error(&self) -> Option<Wait> {
        match self.fixed_state {
            Some(FixedClusterState::New) if self.is_standby => Some(Wait::StandbyIsNew),
            None if self.is_standby && self.is_initial_member() => Some(Wait::StandbyIsInitialMember),
            _ => None,
        }
    }

    pub fn initial_urls(&self) -> impl Iterator<Item = &String> {
        self.initial_members.iter().flat_map(|member| &member.urls)
    }

    /// Whether a member asks this URL. A report can stop it, so it needs a certificate wherever raft's messages do.
    pub fn may_poll(&self, url: &String) -> bool {
        !(self.urls.contains(url) || (self.needs_tls && url.starts_with("http://")))
    }
}
