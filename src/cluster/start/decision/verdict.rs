//! Defines the `Verdict` that a startup rule returns, and applies its changes to the persisted and volatile state.
//! Rules change state in no other way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Decider, NextStep};
use crate::cluster::start::history::Lineage;
use crate::cluster::start::persisted::{
    BackupActivity, CodeOffer, ConflictingCluster, MemberRecord, PersistedState, UnfinishedStep,
};
use crate::cluster::start::report::BootstrapPlan;
use crate::cluster::start::waits::Wait;

#[derive(Default)]
pub(super) struct Verdict {
    pub changes: Vec<Change>,
    /// What the process does next, or `None` to let the next startup rule decide.
    pub step: Option<NextStep>,
}

/// A state change that a rule requests. Most variants set one field of `PersistedState`, `MemberRecord` or
/// `VolatileState`, where that field is described.
pub(super) enum Change {
    ChosenId(u64),
    LastCluster { cluster: u64, urls: BTreeSet<String> },
    BecomeMember(Option<Lineage>),
    Bootstrapped(BootstrapPlan),
    BecomeNonMember(Box<PersistedState>),
    StartSetAside(Option<u64>),
    Lineage(Lineage),
    FencedBy(Option<ConflictingCluster>),
    ResumeCodes(BTreeSet<u64>),
    CodeOffer(CodeOffer),
    BackupActivity(BackupActivity),
    DropCode(String),
    RefuseForce,
    ForgetDamage,
    RequestedRemoval,
    Repairs(Vec<u64>),

    Plan(Option<BootstrapPlan>),
    Callers(Vec<String>),
    UnresponsiveSince(BTreeMap<u64, Duration>),
    Misplaced(bool),
    ConflictingIds(Vec<u64>),
    SplitBrain(Option<String>),
    Trusted(BTreeSet<u64>),
    WitnessedVote(u64),
    Warning(String),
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
    /// Returns a rule result that applies the state `changes` and then takes this step.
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
        let Self { persisted, volatile, .. } = self;
        let record = &mut persisted.member;
        match change {
            Change::ChosenId(id) => persisted.chosen_id = id,
            Change::LastCluster { cluster, urls } => {
                persisted.last_cluster = Some(cluster);
                persisted.last_peer_urls = urls;
            }
            Change::BecomeMember(lineage) => {
                persisted.removed_id = None;
                *record = MemberRecord::new(persisted.chosen_id, lineage);
            }
            Change::Bootstrapped(plan) => persisted.bootstrap_plan = Some(plan),
            Change::BecomeNonMember(next) => *persisted = *next,
            Change::StartSetAside(by) => {
                record.unfinished = Some(UnfinishedStep::SetAside { covered_by: by })
            }
            Change::Lineage(lineage) => record.lineage = Some(lineage),
            Change::FencedBy(conflict) => record.fenced_by = conflict,
            Change::ResumeCodes(codes) => record.resume_codes = codes,
            Change::CodeOffer(offer) => record.code_offer = offer,
            Change::BackupActivity(activity) => record.backup_activity = activity,
            Change::DropCode(why) => self.drop_code(&why),
            Change::RefuseForce => record.was_force_refused = true,
            Change::ForgetDamage => record.damage = None,
            Change::RequestedRemoval => record.requested_removal = true,
            Change::Repairs(times) => persisted.repair_times = times,
            Change::Plan(plan) => volatile.plan = plan,
            Change::Callers(urls) => {
                volatile.callers.clear();
                urls.into_iter().for_each(|url| self.add_callers([url]));
            }
            Change::UnresponsiveSince(times) => volatile.unresponsive_since = times,
            Change::Misplaced(is_misplaced) => volatile.is_misplaced = is_misplaced,
            Change::ConflictingIds(ids) => volatile.conflicting_ids = ids,
            Change::SplitBrain(text) => volatile.split_brain = text,
            Change::Trusted(members) => volatile.trusted = members,
            Change::WitnessedVote(term) => volatile.witnessed_vote_term = term,
            Change::Warning(text) => self.warnings.push(text),
        }
    }

    fn drop_code(&mut self, why: &str) {
        // Recording the `--continue-alone` code as invalid saves later restarts from reading the WAL and the store just
        // to check it again.
        if self.unspent_code().is_some() && self.member().is_some_and(|local| local.view.has_data()) {
            self.persisted.member.spent_code.clone_from(&self.flags.recovery_code);
        }
        if self.flags.recovery_code.take().is_some() {
            self.warnings.push(format!("--continue-alone has no effect: {why}"));
        }
    }
}
