//! Whether two members have the same history. A cluster id does not tell: a forced member keeps it, and so does a copy
//! of a directory. So each force begins a generation, and members carry the list of these forces. Pure.

use serde::{Deserialize, Serialize};

use super::persisted::LastWrite;
use super::report::{ClusterView, ListedMember};
use crate::backup::{MAX_KNOWN_REVISION, REVISION_STEP};

/// 2026-01-01, in milliseconds since 1970.
const CLOCK_ORIGIN: u64 = 1_767_225_600_000;
const REVISIONS_PER_MILLISECOND: u64 = 10;
/// Clients in Lua print only 14 digits of a revision, so a wrong clock must not add more.
const MAX_CLOCK_REVISIONS: u64 = 10_000_000_000_000;

/// The origin of a member's data. Directories of earlier releases have none, and neither has a cluster founded without `auto`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Lineage {
    /// The `--initial-cluster-token` of the founders. `None` if a command has made their directories.
    pub token: Option<String>,
    /// When the cluster was founded, and by whom. Only 0.4.0 reads them. It would yield to a cluster of unknown age.
    #[serde(rename = "began")]
    pub bootstrapped_at: u64,
    #[serde(rename = "founders")]
    pub initial_members: Vec<ListedMember>,
    #[serde(rename = "forces")]
    pub recoveries: Vec<ForcedRecovery>,
}

/// One member has continued without the others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(expecting = "struct Force")]
pub(crate) struct ForcedRecovery {
    /// Random.
    pub id: u64,
    pub survivor: u64,
    /// The term and the index of the last entry that it had.
    #[serde(rename = "kept")]
    pub last_entry: (u64, u64),
    /// The other members that it knew.
    pub dropped: Vec<u64>,
    /// The first revision of the generation. 0 without `auto`, where revisions continue as in etcd.
    pub revision: i64,
    /// Set for a code, and `None` for `--force-new-cluster`. 0.4.0 reads a time here, and gives up all earlier writes.
    #[serde(rename = "shown_at")]
    pub code_shown_at: Option<u64>,
    /// The survivor was not at its stored URLs.
    pub has_moved: bool,
    /// The operator has said that the survivor is only a copy. No member can tell that from a move.
    pub is_drill: bool,
    /// The peer URLs in the survivor's flags.
    pub urls: Vec<String>,
}

/// The history of another member, as seen from one's own.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Relation<'a> {
    Same,
    /// A member of our history was forced to continue alone. The other member descends from it, and we do not.
    RecoveredFromLocal(&'a ForcedRecovery),
    /// Both began as one cluster, and have parted in another way: our side was forced, or both were, or one is a copy.
    Forked,
    Unrelated,
}

impl ForcedRecovery {
    pub fn is_by_code(&self) -> bool {
        self.code_shown_at.is_some()
    }

    /// Whether the survivor had this write of its old history, provided that the write was acknowledged.
    pub fn contains_write(&self, write: Option<LastWrite>) -> bool {
        write.is_some_and(|write| write.entry.0 <= self.last_entry.0 && write.entry.1 <= self.last_entry.1)
    }
}

/// The first revision of a generation. As after a restore, it is far above all `known` ones. It also grows with the
/// clock, so that two survivors that do not know of each other use different revisions.
pub(crate) fn raised_above(known: i64, clock: u64) -> i64 {
    let by_clock = clock.saturating_sub(CLOCK_ORIGIN).saturating_mul(REVISIONS_PER_MILLISECOND);
    (known.clamp(0, MAX_KNOWN_REVISION) / REVISION_STEP + 2) * REVISION_STEP
        + by_clock.min(MAX_CLOCK_REVISIONS).cast_signed()
}

/// Compares two members. Each must have existed before the view of the other was taken.
pub(super) fn relation<'a>(local: &ClusterView, other: &'a ClusterView) -> Relation<'a> {
    if local.cluster != other.cluster || incarnations_differ(local, other) {
        return Relation::Unrelated;
    }
    match (missed_recovery(local, other), missed_recovery(other, local)) {
        (Some(recovery), None) => Relation::RecoveredFromLocal(recovery),
        (None, None) if !contradicts(local, other) && !contradicts(other, local) => Relation::Same,
        _ => Relation::Forked,
    }
}

/// Without `auto`, all ids follow from the flags, so unrelated clusters can share them. But each data directory draws a
/// random incarnation. Views are of two clusters if they disagree about one of their own, or about all that both know.
fn incarnations_differ(local: &ClusterView, other: &ClusterView) -> bool {
    let [local_known, remote_known] =
        [local, other].map(|it| it.peer_incarnations.iter().copied().chain([(it.member_id, it.incarnation)]));
    let compare = |(id, number)| Some((id, remote_known.clone().find(|it| it.0 == id)?.1 == number));
    let (equal, different): (Vec<_>, Vec<_>) =
        local_known.filter_map(compare).partition(|(_, is_equal)| *is_equal);
    let is_decisive = |id| equal.is_empty() || id == local.member_id || id == other.member_id;
    local.incarnation != 0 && other.incarnation != 0 && different.iter().any(|(id, _)| is_decisive(*id))
}

/// Finds copies and forces that have no record. Within one history, a current view has a trace of each member. And a
/// removed member can neither have a leader, nor see a later removal before its own.
fn contradicts(view: &ClusterView, other: &ClusterView) -> bool {
    let has_missed_removal =
        view.removed.contains(&other.member_id) && !other.removed.contains(&other.member_id);
    let has_removed_view = other.removed.contains(&view.member_id) && !view.removed.contains(&view.member_id);
    (other.member_id != 0 && view.has_no_record_of(other.member_id))
        || (has_missed_removal && (other.is_confirmed() || has_removed_view))
}

/// The first force in the history of `forced` that is not in that of `view`.
fn missed_recovery<'a>(view: &ClusterView, recovered: &'a ClusterView) -> Option<&'a ForcedRecovery> {
    let mut recoveries = recovered.recoveries().iter();
    if view.lineage.is_some() {
        return recoveries.find(|recovery| view.recoveries().iter().all(|known| known.id != recovery.id));
    }
    // Unknown is not different. But no member of a generation lists one that its survivor has dropped.
    let was_left_behind = view.member_id == recovered.member_id
        || (view.member_id != 0 && recovered.has_no_record_of(view.member_id));
    recoveries
        .find(|recovery| recovery.dropped.iter().any(|id| view.member(*id).is_some()))
        .or(recovered.recoveries().first().filter(|_| was_left_behind))
}
