//! What the rules may read. The facts are computed once in each round, and do not change while its rules run.

use std::collections::BTreeSet;
use std::ops::Deref;

use super::{Decider, Memory, placement};
use crate::cluster::start::history::{Relation, relation};
use crate::cluster::start::inputs::{DataState, OwnMember, StartFlags, StartRound};
use crate::cluster::start::notes::{Damage, StartNotes};
use crate::cluster::start::report::{ClusterView, ListedMember, MemberReport, PeerAnswer};
use crate::cluster::start::waits::Wait;

pub(super) struct Facts<'a> {
    pub flags: &'a StartFlags,
    pub notes: &'a StartNotes,
    pub memory: &'a Memory,
    pub round: &'a StartRound<'a>,
    pub answers: &'a [PeerAnswer],
    /// The report of this process.
    pub report: MemberReport,
    /// The member in the directory, even if it was removed.
    pub stored: Option<&'a OwnMember>,
}

/// The facts for a directory that holds a member.
pub(super) struct MemberFacts<'a> {
    common: Facts<'a>,
    pub view: &'a ClusterView,
    pub state: DataState,
    /// The other processes with the same history.
    pub mates: Vec<(&'a MemberReport, &'a ClusterView)>,
    /// The processes with another history that is in conflict with this one.
    pub rivals: Vec<(&'a MemberReport, &'a ClusterView)>,
    /// A view of this history that has a confirmed leader, and that still lists this member. It may be the own one.
    pub led: Option<&'a ClusterView>,
    /// Why the directory does not belong on this host.
    pub misplacement: Option<Wait>,
    pub damage: Option<&'a Damage>,
    /// The value of `--continue-alone`, unless it is known to have no effect.
    pub code: Option<&'a String>,
    /// The rivals after which an operator has resumed this history, at this member or at a mate.
    pub resumed: BTreeSet<u64>,
}

impl<'a> Facts<'a> {
    pub fn new(decider: &'a Decider, round: &'a StartRound<'a>) -> Self {
        let Decider { flags, notes, memory, own, .. } = decider;
        let answers = round.answers.unwrap_or_default();
        Self { flags, notes, memory, round, answers, report: decider.report(), stored: own.as_ref() }
    }

    /// The reports of all processes that have answered, and that of this one.
    pub fn reports(&self) -> Vec<&MemberReport> {
        let reports = self.answers.iter().filter_map(|answer| answer.report.as_ref().ok());
        reports.filter(|it| it.process != self.report.process).chain([&self.report]).collect()
    }
}

impl<'a> MemberFacts<'a> {
    pub fn new(decider: &'a Decider, own: &'a OwnMember, mut common: Facts<'a>) -> Self {
        let (view, state, mut mates, mut rivals) = (&own.view, own.state, Vec::new(), Vec::new());
        for answer in common.answers {
            match answer.data().filter(|(report, _)| report.process != decider.process) {
                Some(data) if relation(view, data.1) == Relation::Same => mates.push(data),
                Some(data) if is_in_conflict(common.flags, view, answer, data) => rivals.push(data),
                _ => {}
            }
        }
        let running = mates.iter().filter_map(|(it, _)| it.view()).filter(|it| !it.has_dropped(view.own));
        let led = [view].into_iter().chain(running).find(|it| it.is_confirmed());
        let misplacement = placement::misplacement(&common, own, &mates, led);
        common.report = decider.report_with(misplacement.is_some());
        let resumed = mates.iter().flat_map(|(_, mate)| &mate.resumed).chain(&view.resumed);
        let resumed = resumed.copied().chain(common.flags.resume).collect();
        let (damage, code) = (decider.damage(), decider.fresh_code());
        Self { common, view, state, mates, rivals, led, misplacement, damage, code, resumed }
    }

    pub fn is_running(&self) -> bool {
        self.state == DataState::Running
    }

    /// Whether most of the voters that this member remembers have its history, and pass the test. It counts itself, too.
    pub fn most_voters(&self, test: impl Fn(&MemberReport, &ClusterView) -> bool) -> bool {
        let passes = |voter: &&ListedMember| {
            let mut all = self.mates.iter().copied().chain([(&self.report, self.view)]);
            all.any(|(report, view)| report.is_of(voter) && test(report, view))
        };
        self.view.voters().filter(passes).count() > self.view.voters().count() / 2
    }
}

impl<'a> Deref for MemberFacts<'a> {
    type Target = Facts<'a>;

    fn deref(&self) -> &Facts<'a> {
        &self.common
    }
}

/// Whether clients could take another history for the `own` one. Equal flags do not show that, because a list of founders
/// may name hosts that belong to another cluster by now.
fn is_in_conflict(
    flags: &StartFlags,
    own: &ClusterView,
    answer: &PeerAnswer,
    (report, other): (&MemberReport, &ClusterView),
) -> bool {
    let (here, there) = (flags.urls.as_slice(), report.advertised());
    let has = |members: &[ListedMember], urls| members.iter().any(|member| member.has_any(urls));
    let name_each_other = has(&flags.founders, there) && has(&report.founders, here);
    let is_fork = relation(own, other) != Relation::Foreign && own.drills() == other.drills();
    let has_same_service = report.service.is_some() && report.service == flags.service;
    // Otherwise a stale DNS record has led to it.
    let was_meant = answer.is_of_service || there.contains(&answer.place);
    let shares_a_seat = has(&own.members, there) || has(&other.members, here);
    shares_a_seat || name_each_other || (was_meant && (is_fork || has_same_service))
}
