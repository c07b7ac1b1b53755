//! The rules for a split brain, in which a conflicting cluster with a different history responds at this cluster's
//! addresses. A member cannot know which side its clients need, so it reports the conflict and keeps serving.
//!
//! A member *fences* itself, which means that it stops serving but keeps its data, only in the two cases of
//! `fencing_reason`. The fence is persisted, and only an operator can lift it, with `--resume`.

use super::facts::MemberFacts;
use super::verdict::{Change, Verdict};
use super::{NextStep, member};
use crate::cluster::start::history::{ForcedRecovery, Relation, relation};
use crate::cluster::start::inputs::DataState;
use crate::cluster::start::persisted::ConflictingCluster;
use crate::cluster::start::report::{ClusterView, Leadership, ListedMember, MemberReport, UnopenedReason};
use crate::cluster::start::waits::{self, Wait, labels};

pub(super) fn report(facts: &MemberFacts<'_>) -> Verdict {
    // Ignore a conflicting process that is still starting, because it may be about to join this cluster.
    let is_lasting = |it: &MemberReport| {
        it.running_view().is_some() || matches!(it.unopened_reason, UnopenedReason::Fenced(_))
    };
    let conflicts = facts
        .conflicts
        .iter()
        .filter(|(it, view)| is_lasting(it) && (view.member_id == 0 || view.has_data()));
    let known =
        conflicts.clone().filter(|(_, view)| facts.volatile.conflicting_ids.contains(&view.member_id));
    let text = known
        .max_by_key(|(_, view)| view.leader)
        .map(|(report, view)| describe_conflict(facts, report, view));
    Verdict::pass().with([
        Change::ConflictingIds(conflicts.map(|(_, it)| it.member_id).collect()),
        Change::SplitBrain(text),
    ])
}

pub(super) fn fence_on_proof(facts: &MemberFacts<'_>) -> Verdict {
    let conflicts = facts.conflicts.iter().filter(|(report, _)| report.is_active());
    let proofs = conflicts.filter_map(|(it, view)| Some((it, view, fencing_reason(facts, it, view)?)));
    let proofs = proofs.filter(|(.., (resume_code, _))| !facts.resume_codes.contains(resume_code));
    let Some((report, view, (resume_code, recovery))) = proofs.max_by_key(|(_, view, _)| view.leader) else {
        return Verdict::pass();
    };
    // The metadata files do not record which members were removed, and both reasons for fencing depend on that.
    if facts.state == DataState::MetadataOnly {
        return NextStep::Inspect.into();
    }
    let loses_nothing = !facts.is_running()
        && recovery.is_some_and(|it| it.contains_write(facts.persisted.member.last_write));
    if loses_nothing && view.is_confirmed() {
        return member::leave(facts, &view.members);
    }
    if facts
        .persisted
        .member
        .fenced_by
        .as_ref()
        .is_some_and(|conflict| !facts.resume_codes.contains(&conflict.resume_code))
    {
        return Verdict::pass();
    }
    let (members, revision, is_by_code) = (view.members.clone(), view.highest_revision(), recovery.is_some());
    let local_written_at = facts.view.written_at;
    let conflict = ConflictingCluster {
        local_written_at,
        resume_code,
        members,
        revision,
        is_by_code,
        is_foreign: !is_by_code,
    };
    NextStep::Stop
        .after([Change::FencedBy(Some(conflict)), Change::Warning(describe_conflict(facts, report, view))])
}

pub(super) fn wait_until_resumed(facts: &MemberFacts<'_>) -> Verdict {
    let Some(conflict) = &facts.persisted.member.fenced_by else { return Verdict::pass() };
    let others = on_other_hosts(facts, &conflict.members);
    if facts.resume_codes.contains(&conflict.resume_code) {
        let remark = format!("this side was resumed, and the cluster of {others} cannot stop it again");
        return NextStep::Repeat.after([Change::FencedBy(None), Change::Warning(remark)]);
    }
    match facts.state {
        DataState::Running => NextStep::Stop.into(),
        DataState::MetadataOnly => NextStep::Inspect.into(),
        _ => {
            let cause = if conflict.is_by_code { waits::CONTINUED_ALONE } else { waits::SERVED_OTHER_DATA };
            let wait = Wait::Fenced {
                others,
                cause,
                side: waits::describe_side(facts.view, []),
                code: conflict.resume_code,
            };
            NextStep::Wait(wait).after([Change::DropCode("this member must be resumed first".to_owned())])
        }
    }
}

/// For a member without a leader, returns the reason to wait if a conflicting cluster has a leader, or if a peer with a
/// leader no longer lists this member.
pub(super) fn wait_if_excluded(facts: &MemberFacts<'_>) -> Option<Wait> {
    let has_leader = |view: &ClusterView| view.leader != Leadership::Absent;
    let remover = facts.peers.iter().find(|(_, it)| has_leader(it) && it.has_dropped(facts.view.member_id));
    match facts.conflicts.iter().find(|(_, view)| has_leader(view)) {
        Some((_, conflict)) => Some(Wait::ConflictHasLeader(on_other_hosts(facts, &conflict.members))),
        None => remover.map(|(_, view)| Wait::UnprovenRemoval(labels(&view.members))),
    }
}

/// Returns why this member must stop serving because of the conflicting cluster, or `None` if it must only report the
/// conflict. The result is the `--resume` code for that cluster, and the forced recovery if that is the reason.
fn fencing_reason<'a>(
    facts: &MemberFacts<'_>,
    report: &MemberReport,
    conflict: &'a ClusterView,
) -> Option<(u64, Option<&'a ForcedRecovery>)> {
    let local = facts.view;
    if conflict.drill_count() > local.drill_count() {
        return None;
    }
    // Fence if an operator has used `--continue-alone` to abandon exactly this history. That does not apply if this
    // cluster had removed the recovered member, because a retired copy must not stop the cluster. This member may have
    // missed the removal, so its peers' views count as well.
    if let Relation::RecoveredFromLocal(recovery) = relation(local, conflict) {
        let mut side = facts.peers.iter().map(|(_, peer)| *peer).chain([local]);
        if recovery.is_by_code() && !side.any(|view| view.removed.contains(&recovery.survivor)) {
            return Some((local.cluster ^ recovery.id, Some(recovery)));
        }
    }
    // Fence if a cluster lists this name and URL as a member, but the local data has never had a second member. This
    // host was therefore wiped or wrongly restored, and would serve different data to that cluster's clients.
    let was_always_alone =
        local.members.len() == 1 && local.removed.is_empty() && facts.misplacement.is_none();
    let is_this_host =
        |listed: &ListedMember| !listed.name.is_empty() && listed.is_same_host(&facts.flags.as_member());
    let is_listed = conflict.is_confirmed() && conflict.members.iter().any(is_this_host);
    let tokens: Vec<_> = conflict.token().into_iter().chain(&report.token).collect();
    let may_share_token =
        tokens.is_empty() || tokens.iter().any(|it| **it == facts.flags.token || local.token() == Some(it));
    (was_always_alone && is_listed && may_share_token).then_some((conflict.cluster ^ local.incarnation, None))
}

/// Returns the names of a conflicting cluster's members for a message. Omits the entry at this member's own URL, so
/// that the operator does not mistake this member for part of the other side.
fn on_other_hosts(facts: &MemberFacts<'_>, members: &[ListedMember]) -> String {
    labels(members.iter().filter(|it| members.len() == 1 || !it.has_any_url(&facts.flags.urls)))
}

fn describe_conflict(facts: &MemberFacts<'_>, report: &MemberReport, conflict: &ClusterView) -> String {
    let local_side = waits::describe_side(facts.view, facts.peers.iter().map(|(_, peer)| *peer));
    let remote_peers =
        facts.conflicts.iter().map(|(_, it)| *it).filter(|it| relation(conflict, it) == Relation::Same);
    waits::split_brain(report, &local_side, &waits::describe_side(conflict, remote_peers))
}
