//! Whether two members have the same history. A cluster id does not tell: a forced member keeps it, and so does a copy
//! of a directory. So each force begins a generation, and members carry the list of these forces. Pure.

use serde::{Deserialize, Serialize};

use super::report::{ClusterView, ListedMember};
use crate::backup::{MAX_BUMP, REVISION_STEP};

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
    /// When the cluster was founded, or 0.
    pub began: u64,
    pub founders: Vec<ListedMember>,
    /// It began from a backup or a snapshot, and not empty.
    pub is_restored: bool,
    /// The clusters that had written the backup that it continues.
    pub replaces: Vec<u64>,
    /// Where its restored data is from: the id of the cluster in a backup, or those of the members in a snapshot.
    pub source: Vec<u64>,
    pub forces: Vec<Force>,
}

/// One member has continued without the others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Force {
    /// Random.
    pub id: u64,
    pub survivor: u64,
    /// The term and the index of the last entry that it had.
    pub kept: (u64, u64),
    /// The other members that it knew.
    pub dropped: Vec<u64>,
    /// The first revision of the generation. 0 without `auto`, where revisions continue as in etcd.
    pub revision: i64,
    /// When the operator was shown the loss, by the clock of the host that has this value. He has accepted no later
    /// write as lost. `None` for `--force-new-cluster`, which shows nothing.
    pub shown_at: Option<u64>,
    /// The survivor was not at its stored URLs.
    pub has_moved: bool,
    /// The operator has said that the survivor is only a copy. No member can tell that from a move.
    pub is_drill: bool,
    /// The peer URLs in the survivor's flags.
    pub urls: Vec<String>,
}

/// The history of another member, as seen from one's own.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kinship<'a> {
    Same,
    /// It has left the own history by this force.
    Successor(&'a Force),
    /// The own history has left it by a force.
    Predecessor,
    /// Both were forced from one history.
    Sibling {
        is_later: bool,
    },
    /// The own directory is an old copy, and the other member has joined since.
    Original,
    /// Its directory is an old copy.
    OldCopy,
    Foreign,
}

/// The first revision of a generation. As after a restore, it is far above all `known` ones. It also grows with the
/// clock, so that two survivors that do not know of each other use different revisions.
pub(crate) fn raised_above(known: i64, clock: u64) -> i64 {
    let by_clock = clock.saturating_sub(CLOCK_ORIGIN).saturating_mul(REVISIONS_PER_MILLISECOND);
    (known.clamp(0, MAX_BUMP) / REVISION_STEP + 2) * REVISION_STEP
        + by_clock.min(MAX_CLOCK_REVISIONS).cast_signed()
}

/// Compares two members. Each must have existed before the view of the other was taken.
pub(super) fn kinship<'a>(own: &ClusterView, other: &'a ClusterView) -> Kinship<'a> {
    // A cluster that was restored with the same flags has the same ids.
    if own.cluster != other.cluster || own.has_met_another(other) || other.has_met_another(own) {
        return Kinship::Foreign;
    }
    let rank = |view: &ClusterView| view.forces().last().map(|force| (force.revision, force.id));
    match (missed_force(own, other), missed_force(other, own)) {
        (Some(force), None) => return Kinship::Successor(force),
        (None, Some(_)) => return Kinship::Predecessor,
        (Some(_), Some(_)) => return Kinship::Sibling { is_later: rank(other) > rank(own) },
        (None, None) => {}
    }
    // An earlier release forces without a record. Such a survivor forgets members, too, but it has removed some.
    let is_old_copy = |one: &ClusterView, later: &ClusterView| {
        later.own != 0 && one.has_forgotten(later.own) && (one.lineage.is_some() || one.removed.is_empty())
    };
    match (is_old_copy(own, other), is_old_copy(other, own)) {
        (false, false) => Kinship::Same,
        _ if own.incarnation == 0 || other.incarnation == 0 => Kinship::Foreign,
        (true, false) => Kinship::Original,
        (false, true) => Kinship::OldCopy,
        (true, true) => Kinship::Foreign,
    }
}

/// The first force in the history of `forced` that is not in that of `view`.
fn missed_force<'a>(view: &ClusterView, forced: &'a ClusterView) -> Option<&'a Force> {
    let mut forces = forced.forces().iter();
    if view.lineage.is_some() {
        return forces.find(|force| view.forces().iter().all(|known| known.id != force.id));
    }
    // Unknown is not different. But no member of a generation lists one that its survivor has dropped.
    let was_left = view.own == forced.own || (view.own != 0 && forced.has_forgotten(view.own));
    forces
        .find(|force| force.dropped.iter().any(|id| view.member(*id).is_some()))
        .or(forced.forces().first().filter(|_| was_left))
}
