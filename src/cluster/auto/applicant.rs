//! The decision of a process that is not a member: its directory is empty, or holds a member that was removed. Pure.
//! The caller repeats four steps: store `notes`, publish `report`, ask `urls_to_ask`, and carry out `decide`.
//! This file chooses the cluster to join, and `founding` and `joining` have the rules.

mod founding;
mod joining;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::report::{ClusterView, FoundingPlan, Holding, ListedMember, MemberReport, PeerAnswer};
use crate::wire::log::member_change::Kind as Change;

/// The most URLs of callers that are kept.
pub(super) const MAX_CALLERS: usize = 16;

/// The flags that the decision depends on.
#[derive(Clone, Debug)]
pub(crate) struct ApplicantSettings {
    pub name: String,
    pub urls: Vec<String>,
    /// The names and URLs of `--initial-cluster`.
    pub founders: BTreeMap<String, Vec<String>>,
    pub token: String,
    pub service: Option<String>,
    /// How long a silent learner may keep this member from joining.
    pub patience: Duration,
}

/// The facts that must survive a restart. They are lost together with the data directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AutoNotes {
    /// The id that this member will have. A cluster that lists it has been founded or joined with this directory.
    pub id: u64,
    /// The member in this directory that was removed.
    pub removed: Option<u64>,
    /// The cluster that was last seen.
    pub cluster: Option<u64>,
    /// The peer URLs of its members. Their silence forbids a founding, even if no flag names them.
    pub seen: Vec<String>,
    pub founded: Option<FoundingPlan>,
}

/// The content of `--backup-to`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum BackupContent {
    /// There is no such flag, or the backup has no timeline.
    Nothing,
    /// With `--restore-from-backup`: the newest point.
    Point(String),
    /// It has data or may have some, and the text says why that is not restored.
    Obstacle(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NextStep {
    /// Become the founder with the id in the notes.
    Found(FoundingPlan),
    /// Set any data aside, and become the member with the id in the notes.
    Enter(Box<ClusterView>),
    /// Ask the leader for this change, and decide again.
    Request(Box<ClusterView>, Change),
    /// Decide again with the content of the backup.
    ReadBackup,
    /// Decide again soon.
    Repeat,
    /// The text says for whom, and what an operator can do.
    Wait(String),
}

/// The input of one decision.
pub(crate) struct SurveyRound<'a> {
    pub answers: &'a [PeerAnswer],
    /// `None` if it has not been read lately.
    pub backup: Option<&'a BackupContent>,
    /// The time since the start of this process.
    pub now: Duration,
    /// A random number other than 0, in case a new id is needed.
    pub spare_id: u64,
}

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Applicant {
    settings: ApplicantSettings,
    notes: AutoNotes,
    holds_removed: bool,
    plan: Option<FoundingPlan>,
    /// The URLs of members that have tried to reach a member here.
    callers: BTreeSet<String>,
    /// The learners that do not answer, and since when.
    silent_since: BTreeMap<u64, Duration>,
}

impl Applicant {
    pub fn new(settings: ApplicantSettings, notes: AutoNotes, holds_removed: bool) -> Self {
        let (callers, silent_since) = Default::default();
        Self { settings, notes, holds_removed, plan: None, callers, silent_since }
    }

    pub fn notes(&self) -> &AutoNotes {
        &self.notes
    }

    pub fn report(&self) -> MemberReport {
        let ApplicantSettings { name, urls, service, .. } = self.settings.clone();
        let founders = if self.is_founder() { self.founder_urls().cloned().collect() } else { Vec::new() };
        let holds = match self.holds_removed {
            true => Holding::Removed,
            false => Holding::Nothing { id: self.notes.id, founders, plan: self.plan.clone() },
        };
        MemberReport { name, urls, service, holds }
    }

    pub fn add_callers(&mut self, urls: impl IntoIterator<Item = String>) {
        let room = MAX_CALLERS.saturating_sub(self.callers.len());
        self.callers.extend(urls.into_iter().take(room));
    }

    /// The addresses of the service are asked, too.
    pub fn urls_to_ask(&self) -> BTreeSet<String> {
        let all = self.founder_urls().chain(&self.notes.seen).chain(&self.callers);
        all.filter(|url| !self.settings.urls.contains(url)).cloned().collect()
    }

    pub fn decide(&mut self, round: &SurveyRound<'_>) -> NextStep {
        let (ours, others): (Vec<_>, Vec<_>) =
            round.answers.iter().filter(|answer| answer.view().is_some()).partition(|it| self.is_ours(it));
        // Such a caller has used an old address of one of its own members.
        self.callers.retain(|url| !others.iter().any(|answer| answer.place == *url));
        let views: Vec<&ClusterView> = ours.iter().filter_map(|answer| answer.view()).collect();
        let Some(view) = views.iter().copied().max_by_key(|view| (view.leader, view.last_entry)) else {
            return self.without_cluster(round);
        };
        self.plan = None;
        let is_rival = |other: &&&ClusterView| {
            other.cluster != view.cluster && (other.is_confirmed() || !view.is_confirmed())
        };
        if let Some(rival) = views.iter().find(is_rival) {
            return NextStep::Wait(format!(
                "the members belong to two clusters, {:x} and {:x}. Stop the members of the wrong one, or correct \
                 --initial-cluster",
                view.cluster.min(rival.cluster),
                view.cluster.max(rival.cluster)
            ));
        }
        let listed: Vec<String> = view.members.iter().flat_map(|member| member.urls.clone()).collect();
        // A view without a leader may be old, so it only adds URLs.
        if view.is_confirmed() {
            self.notes.seen.clear();
        }
        let seen: BTreeSet<String> = self.notes.seen.drain(..).chain(listed).collect();
        (self.notes.cluster, self.notes.seen) = (Some(view.cluster), seen.into_iter().collect());
        self.join(view, round)
    }

    /// Whether a cluster is the one that the flags mean. An old address may lead to any other.
    fn is_ours(&self, answer: &PeerAnswer) -> bool {
        let (Ok(report), Some(view)) = (&answer.report, answer.view()) else { return false };
        let is_named = |member: &ListedMember| {
            member.has_any(&self.settings.urls) || self.founder_urls().any(|url| member.urls.contains(url))
        };
        view.members.iter().any(is_named)
            || self.notes.cluster == Some(view.cluster)
            || (report.service.is_some() && report.service == self.settings.service)
    }

    fn is_founder(&self) -> bool {
        self.settings.founders.contains_key(&self.settings.name)
    }

    fn founder_urls(&self) -> impl Iterator<Item = &String> {
        self.settings.founders.values().flatten()
    }
}
