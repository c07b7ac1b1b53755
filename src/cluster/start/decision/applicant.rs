//! A process that is not a member chooses the cluster that its flags mean. An address may have been reused, so it may
//! lead to any other cluster, and any other cluster may call here.

use std::collections::BTreeSet;

use super::facts::Facts;
use super::verdict::{Change, Verdict};
use super::{founding, joining};
use crate::cluster::start::history::{Relation, relation};
use crate::cluster::start::report::{ClusterView, MemberReport, PeerAnswer};
use crate::cluster::start::waits::{Wait, labels};

const DEFAULT_TOKEN: &str = "etcd-cluster";

/// Whether a cluster is the one that the flags mean.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Meaning {
    Meant,
    /// It has only some of the founders, and none of those has confirmed that.
    Doubtful,
    OtherToken(String),
    OtherMembers,
}

/// The URLs at which the cluster may be.
pub(super) fn urls_to_ask(facts: &Facts<'_>) -> BTreeSet<String> {
    let all = facts.flags.founder_urls().chain(&facts.notes.seen).cloned().chain(callers(facts));
    all.filter(|url| !facts.flags.urls.contains(url)).collect()
}

pub(super) fn decide(facts: &Facts<'_>) -> Verdict {
    let verdict = if facts.memory.has_twin { Wait::Twin.into() } else { choose_cluster(facts) };
    verdict.with([Change::Callers(callers(facts))])
}

/// Leaves out the callers from other clusters. They have only used an old address of one of their own members.
fn callers(facts: &Facts<'_>) -> Vec<String> {
    let is_stranger = |answer: &PeerAnswer| {
        answer
            .data()
            .is_some_and(|it| !matches!(meaning(facts, answer, it), Meaning::Meant | Meaning::Doubtful))
    };
    let counts = |url: &&String| !facts.answers.iter().any(|it| it.place == **url && is_stranger(it));
    facts.memory.callers.iter().filter(counts).cloned().collect()
}

fn choose_cluster(facts: &Facts<'_>) -> Verdict {
    let running = facts.answers.iter().filter_map(|it| Some((it.view()?, meaning(facts, it, it.data()?))));
    let running: Vec<_> = running.collect();
    let meant = || running.iter().filter(|(_, meaning)| *meaning == Meaning::Meant);
    let is_meant = |view: &ClusterView| {
        meant().any(|(it, _)| (it.cluster, it.drills()) == (view.cluster, view.drills()))
    };
    let views: Vec<_> = running.iter().map(|(view, _)| *view).filter(|view| is_meant(view)).collect();
    let Some(view) = views.iter().copied().max_by_key(|view| (view.leader, view.last_entry)) else {
        return founding::without_cluster(facts);
    };
    let is_rival = |it: &ClusterView| {
        relation(view, it) != Relation::Same && (it.is_confirmed() || !view.is_confirmed())
    };
    if let Some(rival) = views.iter().find(|other| is_rival(other)) {
        let wait = Wait::TwoClusters(labels(&view.members), labels(&rival.members));
        return Verdict::from(wait).with([Change::Plan(None)]);
    }
    // A view without a leader may be old, so it only adds URLs.
    let earlier = facts.notes.seen.iter().filter(|_| !view.is_confirmed());
    let urls = view.members.iter().flat_map(|member| &member.urls).chain(earlier).cloned().collect();
    let verdict =
        unreachable_voter(view, facts.answers).map_or_else(|| joining::join(facts, view), Verdict::from);
    verdict.with([Change::Plan(None), Change::Seen { cluster: view.cluster, urls }])
}

pub(super) fn meaning(
    facts: &Facts<'_>,
    answer: &PeerAnswer,
    (report, view): (&MemberReport, &ClusterView),
) -> Meaning {
    let flags = &facts.flags;
    let listed = || flags.founders.iter().filter(|founder| view.lists(founder));
    let is_named = listed().any(|founder| founder.has_any(&report.urls))
        || facts.notes.cluster == Some(view.cluster)
        || (report.service.is_some() && report.service == flags.service);
    // Without a lineage, only a member's flag tells its token. etcd ignores that flag after the founding, so later members
    // often lack it. The default therefore says nothing against a cluster that the other flags name.
    let is_telling = |token: &&String| !is_named || (*token != DEFAULT_TOKEN && flags.token != DEFAULT_TOKEN);
    let token = view.token().or(report.token.as_ref().filter(is_telling));
    let has_all = flags.founders.iter().all(|founder| {
        let of_flags = if view.lists(founder) {
            &report.founders
        } else {
            view.expected(&report.name, &report.founders)
        };
        let mut known = view.members.iter().chain(of_flags);
        known.any(|member| member.name == founder.name && member.has_any(&founder.urls))
    });
    // A drill has the id of its original, and may have all its flags. So only the own flags can lead to it.
    let is_unnamed_drill = view.drills() > 0 && listed().count() == 0 && !answer.is_of_service;
    match token {
        Some(token) if *token != flags.token && report.token.as_ref() != Some(&flags.token) => {
            Meaning::OtherToken(token.clone())
        }
        _ if (is_named || has_all) && !is_unnamed_drill => Meaning::Meant,
        _ if listed().count() > 0 => Meaning::Doubtful,
        _ => Meaning::OtherMembers,
    }
}

/// A single member may serve under other URLs than its stored ones. A second one could not answer it there.
fn unreachable_voter(view: &ClusterView, answers: &[PeerAnswer]) -> Option<Wait> {
    let mut reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    let moved = reports.find(|it| it.moved_to.is_some() && it.view().is_some_and(|it| it.own == view.own))?;
    let is_reached = |answer: &PeerAnswer| {
        moved.urls.contains(&answer.place)
            && answer.report.as_ref().is_ok_and(|it| it.process == moved.process)
    };
    (view.voters().count() == 1 && !answers.iter().any(is_reached)).then(|| Wait::UnreachableVoter {
        name: moved.name.clone(),
        listed: moved.urls.join(","),
        id: view.own,
        urls: moved.advertised().join(","),
    })
}
