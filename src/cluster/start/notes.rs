//! The facts of the decision that must survive a restart: the file `member/auto.json`. They are lost together with the
//! data directory. Earlier releases ignore the fields that they do not know. Times are milliseconds since 1970.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::history::{Force, Lineage, raised_above};
use super::report::{ClusterView, FoundingPlan, ListedMember};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StartNotes {
    /// The id that this member will have. A cluster that lists it has been founded or joined with this directory.
    pub id: u64,
    /// The peer URLs that the id was drawn for. A copy of the directory on another host draws its own.
    #[serde(default)]
    pub urls: Vec<String>,
    /// The member of this directory that was removed, until the next one has joined.
    pub removed: Option<u64>,
    /// The cluster that was last seen.
    pub cluster: Option<u64>,
    /// The peer URLs of its members. Their silence forbids a founding, even if no flag names them.
    pub seen: BTreeSet<String>,
    pub founded: Option<FoundingPlan>,
    #[serde(default)]
    pub own: MemberRecord,
    /// When the recent repairs of this directory began.
    #[serde(default)]
    pub repairs: Vec<u64>,
}

/// The notes about one member. They count only while the directory holds it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberRecord {
    pub member: u64,
    pub lineage: Option<Lineage>,
    pub last_write: Option<LastWrite>,
    /// This member serves no client while it is set.
    pub yielded_to: Option<Rival>,
    /// The tags of the rivals that cannot stop this member, because an operator has used `--resume` for them.
    pub resumed: BTreeSet<u64>,
    pub quiet_backup: QuietBackup,
    pub offer: Offer,
    /// A value of `--continue-alone` that will never be valid again.
    pub spent_code: Option<String>,
    /// `--force-new-cluster` was refused, so it must not act at a later start that meets only silence.
    pub was_refused: bool,
    pub unfinished: Option<UnfinishedStep>,
    /// Damage that opening the data may not show.
    pub damage: Option<Damage>,
    /// It has asked for its own removal, because of damage.
    pub has_resigned: bool,
}

/// A part of a member's data is damaged, unreadable or outdated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Damage {
    pub part: DamagedPart,
    pub cause: String,
    /// A running member has met it in a read. The disk may have recovered since.
    pub may_have_passed: bool,
    /// The entry that a snapshot must have to replace the store.
    pub needed_entry: u64,
}

/// The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum DamagedPart {
    Store,
    Notes,
    Log,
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
pub(crate) struct Rival {
    /// The number in the code for `--resume`.
    pub tag: u64,
    pub members: Vec<ListedMember>,
    /// An operator has chosen it by `--continue-alone`.
    pub is_chosen: bool,
    /// `ClusterView::written_at` of this member when it yielded.
    pub own_written_at: Option<u64>,
    /// No rule reads these two, but 0.4.0 cannot read a report or the notes without them.
    pub revision: i64,
    pub is_foreign: bool,
}

/// Since when the backup has had this many segments, and which process has last seen that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QuietBackup {
    pub segments: u64,
    pub since: u64,
    pub process: u64,
    /// That process has seen another one extend the backup.
    pub has_other_writer: bool,
}

/// The state of this member's code for `--continue-alone`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// The end of the log that the other fields are about.
    pub entry: (u64, u64),
    /// When the code was first shown.
    pub since: Option<u64>,
    /// How often newer data has withdrawn the code. The code depends on this number.
    pub withdrawals: u64,
}

/// A step that the next start repeats.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum UnfinishedStep {
    Force,
    SetAside { covered_by: Option<u64> },
}

impl Damage {
    pub fn new(part: DamagedPart, cause: String) -> Self {
        Self { part, cause, may_have_passed: false, needed_entry: 0 }
    }
}

impl StartNotes {
    /// Notes that this founder has been restored, unless the decision has noted more. `id` is random.
    pub fn note_restore(&mut self, member: u64, founders: Vec<ListedMember>, clock: u64, id: u64) {
        if self.id != member {
            let lineage = Lineage { began: clock, founders, ..Lineage::default() };
            *self = Self { id, own: MemberRecord::new(member, Some(lineage)), ..Self::default() };
        }
    }

    /// Records that the member with this view was removed. `id` is random.
    pub fn note_removal(&mut self, view: &ClusterView, id: u64) {
        (self.id, self.removed, self.cluster) = (id, Some(view.own), Some(view.cluster));
        self.seen = view.members.iter().flat_map(|member| member.urls.clone()).collect();
        (self.urls, self.own.yielded_to) = (Vec::new(), None);
    }

    pub fn has_begun_restore(&self) -> bool {
        self.founded.as_ref().is_some_and(|plan| plan.point.is_some())
    }

    /// Whether storing these notes would add anything. An empty record does not.
    pub fn differs_from(&self, stored: Option<&Self>) -> bool {
        let mut stored = stored.cloned().unwrap_or_default();
        if stored.own.member != self.own.member {
            stored.own = MemberRecord::new(self.own.member, None);
        }
        *self != stored
    }
}

impl MemberRecord {
    pub fn new(member: u64, lineage: Option<Lineage>) -> Self {
        Self { member, lineage, ..Self::default() }
    }

    /// Keeps the earliest time that is known for an entry, because elections and restarts also touch the log.
    pub fn note_last_write(&mut self, write: LastWrite) {
        self.last_write = self.last_write.filter(|known| known.entry == write.entry).or(Some(write));
    }

    /// Begins a generation with the data of this view, unless it has begun. Returns its first revision.
    pub fn begin_force(&mut self, force: Force, own: &ClusterView, clock: u64) -> i64 {
        let forces = &mut self.lineage.get_or_insert_default().forces;
        // The decision does not know the revision of a member without a log.
        let revision =
            if force.revision == 0 { 0 } else { force.revision.max(raised_above(own.revision, clock)) };
        // The directory may be an old copy, whose original has used the noted revision.
        if let Some(begun) = forces.last_mut().filter(|last| last.id == force.id) {
            begun.revision = revision;
            return revision;
        }
        let dropped = own.members.iter().map(|member| member.id).filter(|id| *id != own.own).collect();
        forces.push(Force { survivor: own.own, kept: own.last_entry, dropped, revision, ..force });
        (self.unfinished, self.was_refused, self.yielded_to) = (Some(UnfinishedStep::Force), false, None);
        revision
    }

    /// The offer for this end of the log.
    pub fn offer_at(&self, entry: (u64, u64)) -> Offer {
        if self.offer.entry == entry { self.offer } else { Offer { entry, ..Offer::default() } }
    }
}
