//! The rules when a cluster answers. An id that may have voted is never used again: it is removed, and a learner is
//! added. Each step follows from the members that the cluster lists, so any step may be repeated or interrupted.

use std::collections::BTreeMap;

use super::facts::Facts;
use super::majority::{Majority, majority};
use super::verdict::{Change, Verdict};
use super::{JoinRequest, NextStep};
use crate::cluster::start::history::{Relation, relation};
use crate::cluster::start::inputs::{DataState, DiskRoom, OwnMember};
use crate::cluster::start::report::{
    ClusterView, FoundingPlan, Holding, Leadership, ListedMember, MemberReport, PeerAnswer, Standing,
};
use crate::cluster::start::waits::Wait;
use crate::state::members::size::is_wanted;

/// Of the folders whose writes the cluster has, this many are kept while there is room.
const KEPT_FOLDERS: usize = 2;
/// The log and the reserve of a new member.
const EMPTY_MEMBER_BYTES: u64 = 96 << 20;

/// `view` is the best one among the answers.
pub(super) fn join(facts: &Facts<'_>, view: &ClusterView) -> Verdict {
    let answers = facts.answers;
    let views = || answers.iter().filter_map(PeerAnswer::view).filter(|it| it.cluster == view.cluster);
    let is_used = |id: u64| {
        views().any(|view| {
            let has_name = view.member(id).is_some_and(|member| !member.name.is_empty());
            has_name || view.begun.contains(&id) || view.removed.contains(&id)
        })
    };
    if is_used(facts.notes.id) {
        return NextStep::Repeat.after([Change::Id(facts.round.random)]);
    }
    let is_wanted = facts.flags.is_standby || is_wanted(&facts.flags.name, view.size);
    let earlier = view.members.iter().find(|member| member.has_any(&facts.flags.urls));
    // A standby neither replaces a voter nor becomes one. But a second voter that was added by mistake has cost the
    // cluster its quorum, and only its start brings that back.
    if let Some(voter) = earlier.filter(|member| facts.flags.is_standby && !member.is_learner)
        && (is_used(voter.id) || view.voters().count() != 2)
    {
        return Wait::StandbyIsVoter(voter.id).into();
    }
    // An operator has added this member, or its directory was lost before its first message.
    if let Some(unused) = earlier.filter(|member| member.urls == facts.flags.urls && !is_used(member.id))
        && (is_wanted || !unused.is_learner)
        && facts.notes.id != unused.id
        && facts.notes.removed != Some(unused.id)
        && view.voters().all(|voter| voter.id == unused.id || has_answered(voter, view, answers))
    {
        return NextStep::Repeat.after([Change::Id(unused.id)]);
    }
    let is_listed = view.member(facts.notes.id).is_some();
    if !is_listed && view.leader == Leadership::Absent {
        return without_leader(facts, view);
    }
    if let Some(wait) = why_unwelcome(facts, view, earlier).filter(|_| !is_listed) {
        return wait.into();
    }
    if let Some(removed) = facts.stored {
        return set_aside(facts, removed, view);
    }
    match (make_room(view, facts.round.room), earlier) {
        (Some(step), _) => step.into(),
        _ if is_listed => enter(facts, view, views().find_map(|view| view.founded.as_ref())),
        (None, Some(earlier)) => {
            NextStep::Request(Box::new(view.clone()), JoinRequest::Remove(earlier.id)).into()
        }
        (None, None) => add_learner(facts, view),
    }
}

fn without_leader(facts: &Facts<'_>, view: &ClusterView) -> Verdict {
    let Majority::Missing(loss) = majority(view, &facts.reports()) else { return Wait::Electing.into() };
    // Continuing with the standby would keep the very writes that a point-in-time recovery is meant to undo.
    let standby = loss.survivor.filter(|(report, _)| report.has_standby_flag && facts.flags.accepts_restore);
    match (standby, facts.round.backup_end) {
        (Some((standby, _)), _) => Wait::StandbyBlocksRestore(standby.name.clone()).into(),
        (None, Some(backup)) => loss.advice(backup).into(),
        (None, None) => NextStep::ReadBackupEnd(view.cluster).into(),
    }
}

/// `earlier` is the member that the cluster lists at the URLs of this one.
fn why_unwelcome(facts: &Facts<'_>, view: &ClusterView, earlier: Option<&ListedMember>) -> Option<Wait> {
    let name = facts.flags.name.clone();
    match (earlier, view.members.iter().find(|member| member.name == name)) {
        // The leader removes unwanted members by their names, so it would keep an id that never got one.
        (Some(it), _) if it.name.is_empty() => None,
        _ if !facts.flags.is_standby && !is_wanted(&name, view.size) => {
            view.size.map(|size| Wait::Unwanted { name, size })
        }
        (Some(it), _) if it.name != name => Some(Wait::UrlTaken { name, other: it.name.clone(), id: it.id }),
        (None, Some(it)) => Some(Wait::NameTaken { name, urls: it.urls.join(","), id: it.id }),
        _ => None,
    }
}

/// Moves the data of the removed member into a folder, which may be deleted later only if the cluster has all its writes.
/// The cluster's word of a removal does not show that, because this may be a copy that has taken writes of its own. Nor
/// does a force, because a copy of the whole cluster can reach the same terms and indexes with other writes.
fn set_aside(facts: &Facts<'_>, own: &OwnMember, view: &ClusterView) -> Verdict {
    let (record, id) = (&facts.notes.own, own.view.own);
    let is_covered = match relation(&own.view, view) {
        Relation::Same if record.has_resigned || own.view.removed.contains(&id) => view.removed.contains(&id),
        _ if own.state == DataState::Closed => return NextStep::Examine.into(),
        _ if own.state == DataState::WithoutLog => false,
        _ => record.last_write.is_some_and(|write| write.entry == (0, 0)),
    };
    let covered_by = is_covered.then(|| view.tag());
    NextStep::SetAside { covered_by }.after([Change::BeginToSetAside(covered_by)])
}

/// A late founder begins with the first state, like the others. If that takes a restore, it prefers a snapshot from
/// the leader, because the backup may no longer have the point.
fn enter(facts: &Facts<'_>, view: &ClusterView, plan: Option<&FoundingPlan>) -> Verdict {
    let plan = plan.filter(|plan| plan.founders.iter().any(|founder| founder.id == facts.notes.id));
    let change = Change::BecomeMember(view.lineage.clone());
    match plan.filter(|plan| facts.notes.removed.is_none() && (plan.point.is_none() || !view.is_confirmed()))
    {
        Some(plan) => NextStep::Found(plan.clone()).after([change, Change::Founded(plan.clone())]),
        None => {
            NextStep::Enter(Box::new(view.clone())).after([change, Change::Resumed(view.resumed.clone())])
        }
    }
}

fn add_learner(facts: &Facts<'_>, view: &ClusterView) -> Verdict {
    let request = |change| NextStep::Request(Box::new(view.clone()), change);
    if view.takes_learner {
        // Each request has a new id, so that a cluster and its copy never both list this directory.
        return request(JoinRequest::Add(facts.round.random)).after([Change::Id(facts.round.random)]);
    }
    let (standbys, learners): (Vec<_>, Vec<_>) =
        view.members.iter().filter(|member| member.is_learner).partition(|member| member.is_standby);
    if let ([standby, ..], []) = (&standbys[..], &learners[..]) {
        return Wait::StandbyHasPlace { name: standby.label(), id: standby.id }.into();
    }
    let is_starting = |learner: &ListedMember| {
        let is_it = |report: &MemberReport| {
            learner.has_any(&report.urls)
                && report.holds == Holding::Unopened
                && matches!(report.standing, Standing::Starting | Standing::WithoutData)
        };
        facts.answers.iter().any(|answer| answer.report.as_ref().is_ok_and(is_it))
    };
    let silent = learners.iter().filter(|it| !has_answered(it, view, facts.answers) && !is_starting(it));
    let since = |id| facts.memory.silent_since.get(&id).copied().unwrap_or(facts.round.uptime);
    let silent: BTreeMap<_, _> = silent.map(|learner| (learner.id, since(learner.id))).collect();
    // A learner has no vote, so its removal loses nothing. The leader refuses it while it reaches the learner.
    let names: Vec<_> = learners.iter().map(|learner| learner.label()).collect();
    let step = match silent.iter().find(|(_, since)| facts.round.uptime >= **since + facts.flags.patience) {
        Some((id, _)) => request(JoinRequest::Remove(*id)),
        None => NextStep::Wait(Wait::TooManyLearners {
            names: names.join(" or "),
            id: learners.first().map_or(0, |learner| learner.id),
        }),
    };
    step.after([Change::SilentSince(silent)])
}

fn has_answered(member: &ListedMember, view: &ClusterView, answers: &[PeerAnswer]) -> bool {
    let mut reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    reports.any(|report| report.is_of(member) && report.view().is_some_and(|it| it.cluster == view.cluster))
}

/// Whether a snapshot of this cluster may not fit. The estimate is generous only where deleting old data can help.
pub(super) fn lacks_room(view: &ClusterView, room: &DiskRoom) -> bool {
    let needed = if room.aside.is_empty() { view.bytes } else { needed_bytes(view) };
    room.bytes.is_some_and(|bytes| bytes < needed)
}

/// A generous estimate for a member of this cluster.
pub(super) fn needed_bytes(view: &ClusterView) -> u64 {
    view.bytes.saturating_add(view.bytes / 8 + EMPTY_MEMBER_BYTES)
}

/// A learner that cannot store its snapshot would keep all others from joining.
fn make_room(view: &ClusterView, room: &DiskRoom) -> Option<NextStep> {
    let is_short = lacks_room(view, room);
    let covered = room.aside.iter().filter(|folder| {
        folder.covered_by == Some(view.tag()) && view.is_confirmed() && view.has_dropped(folder.member)
    });
    let covered: Vec<_> = covered.collect();
    if covered.len() > if is_short { 0 } else { KEPT_FOLDERS } {
        return Some(NextStep::Delete(covered[0].member));
    }
    let remedy = |folder: u64| {
        format!(", or move removed-{folder:016x} elsewhere (it may contain writes that the cluster lacks)")
    };
    let folders = room.aside.iter().map(|folder| remedy(folder.member)).collect();
    is_short.then_some(NextStep::Wait(Wait::NoRoom { mebibytes: view.bytes >> 20, folders }))
}
