//! The facts of the decision that must survive a restart: the file `member/auto.json`. They are lost together with the
//! data directory. Earlier releases ignore the fields that they do not know. Times are milliseconds since 1970.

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
    pub seen: Vec<String>,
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
    /// The end of the log when this member last ran without a leader. A stop touches the log later than that.
    pub idle_end: Option<LastWrite>,
    /// This member serves no client while it is set.
    pub yielded_to: Option<Rival>,
    /// Members of other histories that were running while this one had a leader: the history's tag, and the id.
    pub overruled: Vec<(u64, u64)>,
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
    pub tag: u64,
    pub members: Vec<ListedMember>,
    pub revision: i64,
    /// It shares no entry with this member's history.
    pub is_foreign: bool,
    /// An operator has chosen it. Its clients have seen higher revisions, so its loss does not end the wait.
    pub is_chosen: bool,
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
            let lineage = Lineage { began: clock, founders, is_restored: true, ..Lineage::default() };
            *self = Self { id, own: MemberRecord::new(member, Some(lineage)), ..Self::default() };
        }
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
        if self.last_write.is_none_or(|known| known.entry != write.entry) {
            let idle_end = self.idle_end.filter(|end| write.entry <= end.entry);
            self.last_write = Some(LastWrite { time: idle_end.map_or(write.time, |end| end.time), ..write });
        }
    }

    pub fn note_idle_end(&mut self, end: LastWrite) {
        self.idle_end = self.idle_end.filter(|known| known.entry == end.entry).or(Some(end));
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
        if let Some(rival) = self.yielded_to.take() {
            self.overrule(rival.tag, &rival.members);
        }
        (self.unfinished, self.was_refused) = (Some(UnfinishedStep::Force), false);
        revision
    }

    /// The times are from the clock of another host. From now on, they show no write to be given up.
    pub fn distrust_times(&mut self) {
        self.last_write.iter_mut().chain(&mut self.idle_end).for_each(|write| write.time = u64::MAX);
        let forces = self.lineage.iter_mut().flat_map(|lineage| &mut lineage.forces);
        forces.filter_map(|force| force.shown_at.as_mut()).for_each(|time| *time = 0);
    }

    pub fn overrule(&mut self, tag: u64, members: &[ListedMember]) {
        const MAX_OVERRULED: usize = 64;
        for entry in members.iter().map(|member| (tag, member.id)) {
            if !self.overruled.contains(&entry) {
                self.overruled.push(entry);
            }
        }
        self.overruled.drain(..self.overruled.len().saturating_sub(MAX_OVERRULED));
    }

    /// The offer for this end of the log.
    pub fn offer_at(&self, entry: (u64, u64)) -> Offer {
        if self.offer.entry == entry { self.offer } else { Offer { entry, ..Offer::default() } }
    }
}
