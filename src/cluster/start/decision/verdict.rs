//! What a rule returns, and the one place where that changes the notes and the memory of a process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Decider, NextStep};
use crate::cluster::start::history::Lineage;
use crate::cluster::start::notes::{MemberRecord, Offer, QuietBackup, Rival, StartNotes, UnfinishedStep};
use crate::cluster::start::report::FoundingPlan;
use crate::cluster::start::waits::Wait;

#[derive(Default)]
pub(super) struct Verdict {
    pub changes: Vec<Change>,
    /// `None` lets the next rule decide.
    pub step: Option<NextStep>,
}

/// Most changes set one field of the notes or of `Memory`, which has their description.
pub(super) enum Change {
    Id(u64),
    Seen { cluster: u64, urls: BTreeSet<String> },
    BecomeMember(Option<Lineage>),
    Founded(FoundingPlan),
    BecomeApplicant(Box<StartNotes>),
    BeginToSetAside(Option<u64>),
    Lineage(Lineage),
    Yielded(Option<Rival>),
    Resumed(BTreeSet<u64>),
    Offer(Offer),
    QuietBackup(QuietBackup),
    DropCode(String),
    RefuseForce,
    ForgetDamage,
    Resign,
    Repairs(Vec<u64>),

    Plan(Option<FoundingPlan>),
    Callers(Vec<String>),
    SilentSince(BTreeMap<u64, Duration>),
    Misplaced(bool),
    Rivals(Vec<u64>),
    SplitBrain(Option<String>),
    Trusted(BTreeSet<u64>),
    WitnessedVote(u64),
    Remark(String),
}

impl Verdict {
    pub fn pass() -> Self {
        Self::default()
    }

    pub fn with(mut self, changes: impl IntoIterator<Item = Change>) -> Self {
        self.changes.extend(changes);
        self
    }
}

impl NextStep {
    /// This step, after these changes.
    pub(super) fn after(self, changes: impl IntoIterator<Item = Change>) -> Verdict {
        Verdict::from(self).with(changes)
    }
}

impl From<NextStep> for Verdict {
    fn from(step: NextStep) -> Self {
        Self { changes: Vec::new(), step: Some(step) }
    }
}

impl From<Wait> for Verdict {
    fn from(wait: Wait) -> Self {
        NextStep::Wait(wait).into()
    }
}

impl Decider {
    pub(super) fn apply(&mut self, change: Change) {
        let Self { notes, memory, .. } = self;
        let own = &mut notes.own;
        match change {
            Change::Id(id) => notes.id = id,
            Change::Seen { cluster, urls } => (notes.cluster, notes.seen) = (Some(cluster), urls),
            Change::BecomeMember(of) => (notes.removed, *own) = (None, MemberRecord::new(notes.id, of)),
            Change::Founded(plan) => notes.founded = Some(plan),
            Change::BecomeApplicant(next) => *notes = *next,
            Change::BeginToSetAside(by) => own.unfinished = Some(UnfinishedStep::SetAside { covered_by: by }),
            Change::Lineage(lineage) => own.lineage = Some(lineage),
            Change::Yielded(rival) => own.yielded_to = rival,
            Change::Resumed(rivals) => own.resumed = rivals,
            Change::Offer(offer) => own.offer = offer,
            Change::QuietBackup(quiet) => own.quiet_backup = quiet,
            Change::DropCode(why) => self.drop_code(&why),
            Change::RefuseForce => own.was_refused = true,
            Change::ForgetDamage => own.damage = None,
            Change::Resign => own.has_resigned = true,
            Change::Repairs(times) => notes.repairs = times,
            Change::Plan(plan) => memory.plan = plan,
            Change::Callers(urls) => {
                memory.callers.clear();
                urls.into_iter().for_each(|url| self.add_callers([url]));
            }
            Change::SilentSince(times) => memory.silent_since = times,
            Change::Misplaced(is_misplaced) => memory.is_misplaced = is_misplaced,
            Change::Rivals(ids) => memory.rivals = ids,
            Change::SplitBrain(text) => memory.split_brain = text,
            Change::Trusted(members) => memory.trusted = members,
            Change::WitnessedVote(term) => memory.witnessed_vote = term,
            Change::Remark(text) => self.remarks.push(text),
        }
    }

    fn drop_code(&mut self, why: &str) {
        // The note spares later starts from examining the data for this code.
        if self.fresh_code().is_some() && self.member().is_some_and(|own| own.view.has_data()) {
            self.notes.own.spent_code.clone_from(&self.flags.code);
        }
        if self.flags.code.take().is_some() {
            self.remarks.push(format!("--continue-alone has no effect: {why}"));
        }
    }
}
