//! A process that is not a member chooses the cluster that its flags mean. An address may have been reused, so it may
//! lead to any other cluster, and any other cluster may call here.

use std::collections::BTreeSet;

use super::{Decider, NextStep};
use crate::cluster::start::history::{Kinship, kinship};
use crate::cluster::start::inputs::StartRound;
use crate::cluster::start::report::{ClusterView, MemberReport, PeerAnswer};

/// Whether a cluster is the one that the flags mean.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Meaning {
    Meant,
    /// It has only some of the founders, and none of those has confirmed that.
    Doubtful,
    OtherToken(String),
    OtherMembers,
    /// A drill has the id of its original, and may have all its flags. So only the own flags can lead to it.
    Drill,
}

impl Decider {
    pub(super) fn urls_to_ask(&self) -> BTreeSet<String> {
        let all = self.flags.founder_urls().chain(&self.notes.seen).chain(&self.memory.callers);
        all.filter(|url| !self.flags.urls.contains(url)).cloned().collect()
    }

    pub(super) fn as_applicant(&mut self, round: &StartRound<'_>) -> NextStep {
        for answer in round.answers() {
            let meaning = answer.data().map(|data| self.meaning(answer, data));
            // Such a caller has used an old address of one of its own members.
            if matches!(meaning, Some(Meaning::OtherToken(_) | Meaning::OtherMembers | Meaning::Drill)) {
                self.memory.callers.remove(&answer.place);
            }
        }
        let running =
            round.answers().iter().filter_map(|it| Some((it.view()?, self.meaning(it, it.data()?))));
        let running: Vec<_> = running.collect();
        let meant = || running.iter().filter(|(_, meaning)| *meaning == Meaning::Meant);
        let is_meant = |view: &ClusterView| {
            meant().any(|(it, _)| (it.cluster, it.drills()) == (view.cluster, view.drills()))
        };
        let views: Vec<_> = running.iter().map(|(view, _)| *view).filter(|view| is_meant(view)).collect();
        let Some(view) = views.iter().copied().max_by_key(|view| (view.leader, view.last_entry)) else {
            return self.without_cluster(round);
        };
        self.memory.plan = None;
        let is_rival = |other: &ClusterView| match kinship(view, other) {
            Kinship::Same => false,
            _ => other.is_confirmed() || !view.is_confirmed(),
        };
        if let Some(rival) = views.iter().find(|other| is_rival(other)) {
            let [one, other] = [view, rival].map(|view| super::rivals::labels(&view.members));
            return NextStep::Wait(format!(
                "the members belong to two clusters, one with {one} and one with {other}. Follow the advice in \
                 their logs, or start the members of the wrong one with empty data directories"
            ));
        }
        let listed = view.members.iter().flat_map(|member| member.urls.clone());
        // A view without a leader may be old, so it only adds URLs.
        if view.is_confirmed() {
            self.notes.seen.clear();
        }
        let seen: BTreeSet<String> = self.notes.seen.drain(..).chain(listed).collect();
        (self.notes.cluster, self.notes.seen) = (Some(view.cluster), seen.into_iter().collect());
        match unreachable_voter(view, round.answers()) {
            Some(why) => NextStep::Wait(why),
            None => self.join(view, round),
        }
    }

    pub(super) fn meaning(
        &self,
        answer: &PeerAnswer,
        (report, view): (&MemberReport, &ClusterView),
    ) -> Meaning {
        let flags = &self.flags;
        let listed = || flags.founders.iter().filter(|founder| view.lists(founder));
        let is_named = listed().any(|founder| founder.has_any(&report.urls))
            || self.notes.cluster == Some(view.cluster)
            || (report.service.is_some() && report.service == flags.service);
        // The token of a cluster from etcd is unknown, and its flag may have any value. That flag then only keeps
        // callers out.
        let token = view.token().or(report.token.as_ref().filter(|_| !is_named));
        let has_all = flags.founders.iter().all(|founder| {
            let of_flags = if view.lists(founder) {
                &report.founders
            } else {
                view.expected(&report.name, &report.founders)
            };
            let mut known = view.members.iter().chain(of_flags);
            known.any(|member| member.name == founder.name && member.has_any(&founder.urls))
        });
        let is_unnamed_drill = view.drills() > 0 && listed().count() == 0 && !answer.is_of_service;
        match token {
            Some(token) if *token != flags.token && report.token.as_ref() != Some(&flags.token) => {
                Meaning::OtherToken(token.clone())
            }
            _ if (is_named || has_all) && is_unnamed_drill => Meaning::Drill,
            _ if is_named || has_all => Meaning::Meant,
            _ if listed().count() > 0 => Meaning::Doubtful,
            _ => Meaning::OtherMembers,
        }
    }
}

/// A single member may serve under other URLs than its stored ones. A second one could not answer it there.
fn unreachable_voter(view: &ClusterView, answers: &[PeerAnswer]) -> Option<String> {
    let mut reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    let moved = reports.find(|it| it.moved_to.is_some() && it.view().is_some_and(|it| it.own == view.own))?;
    let is_reached = |answer: &PeerAnswer| {
        moved.urls.contains(&answer.place)
            && answer.report.as_ref().is_ok_and(|it| it.process == moved.process)
    };
    (view.voters().count() == 1 && !answers.iter().any(is_reached)).then(|| {
        format!(
            "{} has the data of a member at {}, but does not answer there. If that is the right volume, correct that \
             member's URL with etcdctl member update {:x} --peer-urls={}. Otherwise give it its own volume, or an \
             empty one",
            moved.name,
            moved.urls.join(","),
            view.own,
            moved.moved_to.as_deref().unwrap_or_default().join(",")
        )
    })
}
