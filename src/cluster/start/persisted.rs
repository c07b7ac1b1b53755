//! The facts of the decision that must survive a restart: the file `member/auto.json`. They are lost together with the
//! data directory. Earlier releases ignore the fields that they do not know. Times are milliseconds since 1970.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::history::{ForcedRecovery, Lineage, raised_above};
use super::report::{BootstrapPlan, ClusterView, ListedMember};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "struct StartNotes")]
pub(crate) struct PersistedState {
    /// The id that this member will have. A cluster that lists it has been founded or joined with this directory.
    #[serde(rename = "id")]
    pub chosen_id: u64,
    /// The peer URLs that the id was drawn for. A copy of the directory on another host draws its own.
    #[serde(default)]
    #[serde(rename = "urls")]
    pub chosen_for_urls: Vec<String>,
    /// The member of this directory that was removed, until the next one has joined.
    #[serde(rename = "removed")]
    pub removed_id: Option<u64>,
    /// The cluster that was last seen.
    #[serde(rename = "cluster")]
    pub last_cluster: Option<u64>,
    /// The peer URLs of its members. Their silence forbids a founding, even if no flag names them.
    #[serde(rename = "seen")]
    pub last_peer_urls: BTreeSet<String>,
    #[serde(rename = "founded")]
    pub bootstrap_plan: Option<BootstrapPlan>,
    #[serde(default)]
    #[serde(rename = "own")]
    pub member: MemberRecord,
    /// When the recent repairs of this directory began.
    #[serde(default)]
    #[serde(rename = "repairs")]
    pub repair_times: Vec<u64>,
}

/// The notes about one member. They count only while the directory holds it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberRecord {
    #[serde(rename = "member")]
    pub id: u64,
    pub lineage: Option<Lineage>,
    pub last_write: Option<LastWrite>,
    /// This member serves no client while it is set.
    #[serde(rename = "yielded_to")]
    pub fenced_by: Option<ConflictingCluster>,
    /// The tags of the rivals that cannot stop this member, because an operator has used `--resume` for them.
    #[serde(rename = "resumed")]
    pub resume_codes: BTreeSet<u64>,
    #[serde(rename = "quiet_backup")]
    pub backup_activity: BackupActivity,
    #[serde(rename = "offer")]
    pub code_offer: CodeOffer,
    /// A value of `--continue-alone` that will never be valid again.
    pub spent_code: Option<String>,
    /// `--force-new-cluster` was refused, so it must not act at a later start that meets only silence.
    #[serde(rename = "was_refused")]
    pub was_force_refused: bool,
    pub unfinished: Option<UnfinishedStep>,
    /// Damage that opening the data may not show.
    pub damage: Option<Damage>,
    /// It has asked for its own removal, because of damage.
    #[serde(rename = "has_resigned")]
    pub requested_removal: bool,
}

/// A part of a member's data is damaged, unreadable or outdated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Damage {
    pub part: DamagedPart,
    pub cause: String,
    /// A running member has met it in a read. The disk may have recovered since.
    #[serde(rename = "may_have_passed")]
    pub may_be_transient: bool,
    /// The entry that a snapshot must have to replace the store.
    pub needed_entry: u64,
}

/// The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum DamagedPart {
    Store,
    #[serde(rename = "Notes")]
    PersistedState,
    #[serde(rename = "Log")]
    Wal,
}

/// Upper bounds for the last write of a client in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LastWrite {
    /// Term and index.
    pub entry: (u64, u64),
    pub time: u64,
}

/// Another history that has taken the place of this member's.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "struct Rival")]
pub(crate) struct ConflictingCluster {
    /// The number in the code for `--resume`.
    #[serde(rename = "tag")]
    pub resume_code: u64,
    pub members: Vec<ListedMember>,
    /// An operator has chosen it by `--continue-alone`.
    #[serde(rename = "is_chosen")]
    pub is_by_code: bool,
    /// `ClusterView::written_at` of this member when it yielded.
    #[serde(rename = "own_written_at")]
    pub local_written_at: Option<u64>,
    /// No rule reads these two, but 0.4.0 cannot read a report or the notes without them.
    pub revision: i64,
    pub is_foreign: bool,
}

/// Since when the backup has had this many segments, and which process has last seen that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "struct QuietBackup")]
pub(crate) struct BackupActivity {
    pub segments: u64,
    pub since: u64,
    #[serde(rename = "process")]
    pub run_id: u64,
    /// That process has seen another one extend the backup.
    pub has_other_writer: bool,
}

/// The state of this member's code for `--continue-alone`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "struct Offer")]
pub(crate) struct CodeOffer {
    /// The end of the log that the other fields are about.
    pub entry: (u64, u64),
    /// When the code was first shown.
    #[serde(rename = "since")]
    pub shown_at: Option<u64>,
    /// How often newer data has withdrawn the code. The code depends on this number.
    #[serde(rename = "withdrawals")]
    pub revocations: u64,
}

/// A step that the next start repeats.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum UnfinishedStep {
    #[serde(rename = "Force")]
    Recover,
    SetAside {
        covered_by: Option<u64>,
    },
}

impl Damage {
    pub fn new(part: DamagedPart, cause: String) -> Self {
        Self { part, cause, may_be_transient: false, needed_entry: 0 }
    }
}

impl PersistedState {
    /// Notes that this founder has been restored, unless the decision has noted more. `id` is random.
    pub fn record_restore(&mut self, member: u64, members: Vec<ListedMember>, clock: u64, new_id: u64) {
        if self.chosen_id != member {
            let lineage = Lineage { bootstrapped_at: clock, initial_members: members, ..Lineage::default() };
            *self = Self {
                chosen_id: new_id,
                member: MemberRecord::new(member, Some(lineage)),
                ..Self::default()
            };
        }
    }

    /// Records that the member with this view was removed. `id` is random.
    pub fn record_removal(&mut self, view: &ClusterView, new_id: u64) {
        (self.chosen_id, self.removed_id, self.last_cluster) =
            (new_id, Some(view.member_id), Some(view.cluster));
        self.last_peer_urls = view.members.iter().flat_map(|member| member.urls.clone()).collect();
        (self.chosen_for_urls, self.member.fenced_by) = (Vec::new(), None);
    }

    pub fn has_started_restore(&self) -> bool {
        self.bootstrap_plan.as_ref().is_some_and(|plan| plan.restore_point.is_some())
    }

    /// Whether storing these notes would add anything. An empty record does not.
    pub fn differs_from(&self, stored: Option<&Self>) -> bool {
        let mut stored = stored.cloned().unwrap_or_default();
        if stored.member.id != self.member.id {
            stored.member = MemberRecord::new(self.member.id, None);
        }
        *self != stored
    }
}

impl MemberRecord {
    pub fn new(member: u64, lineage: Option<Lineage>) -> Self {
        Self { id: member, lineage, ..Self::default() }
    }

    /// Keeps the earliest time that is known for an entry, because elections and restarts also touch the log.
    pub fn record_last_write(&mut self, write: LastWrite) {
        self.last_write = self.last_write.filter(|known| known.entry == write.entry).or(Some(write));
    }

    /// Begins a generation with the data of this view, unless it has begun. Returns its first revision.
    pub fn start_recovery(&mut self, recovery: ForcedRecovery, view: &ClusterView, clock: u64) -> i64 {
        let recoveries = &mut self.lineage.get_or_insert_default().recoveries;
        // The decision does not know the revision of a member without a log.
        let revision = if recovery.revision == 0 {
            0
        } else {
            recovery.revision.max(raised_above(view.revision, clock))
        };
        // The directory may be an old copy, whose original has used the noted revision.
        if let Some(started) = recoveries.last_mut().filter(|last| last.id == recovery.id) {
            started.revision = revision;
            return revision;
        }
        let dropped =
            view.members.iter().map(|member| member.id).filter(|id| *id != view.member_id).collect();
        recoveries.push(ForcedRecovery {
            survivor: view.member_id,
            last_entry: view.last_entry,
            dropped,
            revision,
            ..recovery
        });
        (self.unfinished, self.was_force_refused, self.fenced_by) =
            (Some(UnfinishedStep::Recover), false, None);
        revision
    }

    /// The offer for this end of the log.
    pub fn offer_at(&self, entry: (u64, u64)) -> CodeOffer {
        if self.code_offer.entry == entry {
            self.code_offer
        } else {
            CodeOffer { entry, ..CodeOffer::default() }
        }
    }
}
