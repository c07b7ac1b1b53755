//! The facts that the startup rules read. They are computed once per decision round, and do not change while the rules
//! run.

use std::collections::BTreeSet;
use std::ops::Deref;

use super::{Decider, VolatileState, placement};
use crate::cluster::start::history::{Relation, relation};
use crate::cluster::start::inputs::{DataState, LocalMember, RoundInput, StartFlags};
use crate::cluster::start::persisted::{Damage, PersistedState};
use crate::cluster::start::report::{ClusterView, ListedMember, MemberReport, PeerResponse};
use crate::cluster::start::waits::Wait;

pub(super) struct Facts<'a> {
    pub flags: &'a StartFlags,
    pub persisted: &'a PersistedState,
    pub volatile: &'a VolatileState,
    pub round: &'a RoundInput<'a>,
    pub responses: &'a [PeerResponse],
    /// The status report that this process publishes.
    pub report: MemberReport,
    /// The member in the data directory, even if it was removed from its cluster.
    pub stored: Option<&'a LocalMember>,
}

/// The facts for a data directory that holds a member.
pub(super) struct MemberFacts<'a> {
    common: Facts<'a>,
    pub view: &'a ClusterView,
    pub state: DataState,
    /// The other processes that have responded and have the same history (committed log) as this member.
    pub peers: Vec<(&'a MemberReport, &'a ClusterView)>,
    /// The processes that have a different history, but that clients could mistake for members of this cluster.
    pub conflicts: Vec<(&'a MemberReport, &'a ClusterView)>,
    /// A view of this cluster that has a majority-confirmed leader and still lists this member. It comes from this
    /// member or from a peer.
    pub confirmed_view: Option<&'a ClusterView>,
    /// Set if the data directory belongs to a member that is registered at other peer URLs. Holds the reason to wait.
    pub misplacement: Option<Wait>,
    pub damage: Option<&'a Damage>,
    /// The value of `--continue-alone`, unless it is known to have no effect.
    pub recovery_code: Option<&'a String>,
    /// The `--resume` codes that an operator has used on this member or on a peer. The conflicting clusters that they
    /// identify cannot fence this member again.
    pub resume_codes: BTreeSet<u64>,
}

impl<'a> Facts<'a> {
    pub fn new(decider: &'a Decider, round: &'a RoundInput<'a>) -> Self {
        let Decider { flags, persisted, volatile, local, .. } = decider;
        let responses = round.responses.unwrap_or_default();
        Self {
            flags,
            persisted,
            volatile,
            round,
            responses,
            report: decider.report(),
            stored: local.as_ref(),
        }
    }

    /// Returns the reports of all processes that have responded, followed by this process's own report.
    pub fn reports(&self) -> Vec<&MemberReport> {
        let reports = self.responses.iter().filter_map(|response| response.report.as_ref().ok());
        reports.filter(|it| it.run_id != self.report.run_id).chain([&self.report]).collect()
    }
}

impl<'a> MemberFacts<'a> {
    pub fn new(decider: &'a Decider, local: &'a LocalMember, mut common: Facts<'a>) -> Self {
        let (view, state, mut peers, mut conflicts) = (&local.view, local.state, Vec::new(), Vec::new());
        for response in common.responses {
            match response.report_and_view().filter(|(report, _)| report.run_id != decider.run_id) {
                Some(data) if relation(view, data.1) == Relation::Same => peers.push(data),
                Some(data) if is_in_conflict(common.flags, view, response, data) => conflicts.push(data),
                _ => {}
            }
        }
        let running =
            peers.iter().filter_map(|(it, _)| it.running_view()).filter(|it| !it.has_dropped(view.member_id));
        let confirmed = [view].into_iter().chain(running).find(|it| it.is_confirmed());
        let misplacement = placement::misplacement(&common, local, &peers, confirmed);
        common.report = decider.report_with(misplacement.is_some());
        let resume_codes = peers.iter().flat_map(|(_, peer)| &peer.resume_codes).chain(&view.resume_codes);
        let resume_codes = resume_codes.copied().chain(common.flags.resume_code).collect();
        let (damage, recovery_code) = (decider.damage(), decider.unspent_code());
        Self {
            common,
            view,
            state,
            peers,
            conflicts,
            confirmed_view: confirmed,
            misplacement,
            damage,
            recovery_code,
            resume_codes,
        }
    }

    pub fn is_running(&self) -> bool {
        self.state == DataState::Running
    }

    /// Returns whether a majority of the voters known to this member have its history and satisfy `test`. This member
    /// counts if it is a voter.
    pub fn is_majority(&self, test: impl Fn(&MemberReport, &ClusterView) -> bool) -> bool {
        let passes = |voter: &&ListedMember| {
            let mut all = self.peers.iter().copied().chain([(&self.report, self.view)]);
            all.any(|(report, view)| report.holds_member(voter) && test(report, view))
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

/// Returns whether clients could mistake the responding cluster, which has a different history, for the `local` one.
/// Equal flags are not enough, because `--initial-cluster` may list hosts that have since moved to another cluster.
fn is_in_conflict(
    flags: &StartFlags,
    local: &ClusterView,
    response: &PeerResponse,
    (report, other): (&MemberReport, &ClusterView),
) -> bool {
    let (here, there) = (flags.urls.as_slice(), report.advertised_urls());
    let has = |members: &[ListedMember], urls| members.iter().any(|member| member.has_any_url(urls));
    let list_each_other = has(&flags.initial_members, there) && has(&report.initial_members, here);
    let is_fork = relation(local, other) != Relation::Unrelated && local.drill_count() == other.drill_count();
    let has_same_service = report.service.is_some() && report.service == flags.service;
    // A process that does not advertise the polled URL was reached only through a stale DNS record.
    let is_intended_target = response.via_service || there.contains(&response.url);
    let shares_member_url = has(&local.members, there) || has(&other.members, here);
    shares_member_url || list_each_other || (is_intended_target && (is_fork || has_same_service))
}
