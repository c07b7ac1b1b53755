//! Split brain: another history answers in the place of this one. A member cannot know which side its clients need, so
//! it reports the conflict and keeps serving. It yields, which means that it stops serving, only in the two cases of
//! `reason_to_yield`. The yield is stored, and only an operator can undo it.

use super::facts::MemberFacts;
use super::verdict::{Change, Verdict};
use super::{NextStep, member};
use crate::cluster::start::history::{Force, Relation, relation};
use crate::cluster::start::inputs::DataState;
use crate::cluster::start::notes::Rival;
use crate::cluster::start::report::{ClusterView, Leadership, ListedMember, MemberReport, Standing};
use crate::cluster::start::waits::{self, Wait, labels};

pub(super) fn report(facts: &MemberFacts<'_>) -> Verdict {
    // A rival that is still starting may be about to join this cluster.
    let lasts = |it: &MemberReport| it.view().is_some() || matches!(it.standing, Standing::Yielded(_));
    let rivals = facts.rivals.iter().filter(|(it, view)| lasts(it) && (view.own == 0 || view.has_data()));
    let known = rivals.clone().filter(|(_, view)| facts.memory.rivals.contains(&view.own));
    let text = known.max_by_key(|(_, view)| view.leader).map(|(report, view)| compare(facts, report, view));
    Verdict::pass().with([Change::Rivals(rivals.map(|(_, it)| it.own).collect()), Change::SplitBrain(text)])
}

pub(super) fn yield_on_proof(facts: &MemberFacts<'_>) -> Verdict {
    let rivals = facts.rivals.iter().filter(|(report, _)| report.is_active());
    let proofs = rivals.filter_map(|(it, view)| Some((it, view, reason_to_yield(facts, it, view)?)));
    let proofs = proofs.filter(|(.., (tag, _))| !facts.resumed.contains(tag));
    let Some((report, view, (tag, force))) = proofs.max_by_key(|(_, view, _)| view.leader) else {
        return Verdict::pass();
    };
    // The small files do not tell which members were removed, and both cases depend on that.
    if facts.state == DataState::Closed {
        return NextStep::Examine.into();
    }
    let loses_nothing =
        !facts.is_running() && force.is_some_and(|it| it.has_kept(facts.notes.own.last_write));
    if loses_nothing && view.is_confirmed() {
        return member::leave(facts, &view.members);
    }
    if facts.notes.own.yielded_to.as_ref().is_some_and(|rival| !facts.resumed.contains(&rival.tag)) {
        return Verdict::pass();
    }
    let (members, revision, is_chosen) = (view.members.clone(), view.highest_revision(), force.is_some());
    let own_written_at = facts.view.written_at;
    let rival = Rival { own_written_at, tag, members, revision, is_chosen, is_foreign: !is_chosen };
    NextStep::Stop.after([Change::Yielded(Some(rival)), Change::Remark(compare(facts, report, view))])
}

pub(super) fn wait_until_resumed(facts: &MemberFacts<'_>) -> Verdict {
    let Some(rival) = &facts.notes.own.yielded_to else { return Verdict::pass() };
    let others = on_other_hosts(facts, &rival.members);
    if facts.resumed.contains(&rival.tag) {
        let remark = format!("this side was resumed, and the cluster of {others} cannot stop it again");
        return NextStep::Repeat.after([Change::Yielded(None), Change::Remark(remark)]);
    }
    match facts.state {
        DataState::Running => NextStep::Stop.into(),
        DataState::Closed => NextStep::Examine.into(),
        _ => {
            let deed = if rival.is_chosen { waits::CONTINUED_ALONE } else { waits::HAD_ITS_PLACE };
            let wait = Wait::Yielded { others, deed, own: waits::side(facts.view, []), code: rival.tag };
            NextStep::Wait(wait).after([Change::DropCode("this member must be resumed first".to_owned())])
        }
    }
}

/// For a member without a leader: the wait if a cluster with a leader exists, but does not count it as a member.
pub(super) fn left_out(facts: &MemberFacts<'_>) -> Option<Wait> {
    let leads = |view: &ClusterView| view.leader != Leadership::Absent;
    let remover = facts.mates.iter().find(|(_, it)| leads(it) && it.has_dropped(facts.view.own));
    match facts.rivals.iter().find(|(_, view)| leads(view)) {
        Some((_, rival)) => Some(Wait::RivalLeads(on_other_hosts(facts, &rival.members))),
        None => remover.map(|(_, view)| Wait::UnprovenRemoval(labels(&view.members))),
    }
}

/// The number by which `--resume` names this rival, and the force if that is the reason.
fn reason_to_yield<'a>(
    facts: &MemberFacts<'_>,
    report: &MemberReport,
    rival: &'a ClusterView,
) -> Option<(u64, Option<&'a Force>)> {
    let own = facts.view;
    if rival.drills() > own.drills() {
        return None;
    }
    // An operator has used a code to give this very history up. A member that this history has removed no longer speaks
    // for it. This member may have missed that removal, so the word of its mates counts, too.
    if let Relation::ForcedFromOurs(force) = relation(own, rival) {
        let mut side = facts.mates.iter().map(|(_, mate)| *mate).chain([own]);
        if force.is_by_code() && !side.any(|view| view.removed.contains(&force.survivor)) {
            return Some((own.cluster ^ force.id, Some(force)));
        }
    }
    // A cluster counts this name and URL as its member, but the data here has never had a second member. So this host
    // was emptied or wrongly restored, and would serve another store to the clients of that cluster.
    let was_always_alone = own.members.len() == 1 && own.removed.is_empty() && facts.misplacement.is_none();
    let is_this_host = |listed: &ListedMember| !listed.name.is_empty() && listed.is_like(&facts.flags.own());
    let is_listed = rival.is_confirmed() && rival.members.iter().any(is_this_host);
    let tokens: Vec<_> = rival.token().into_iter().chain(&report.token).collect();
    let may_share_token =
        tokens.is_empty() || tokens.iter().any(|it| **it == facts.flags.token || own.token() == Some(it));
    (was_always_alone && is_listed && may_share_token).then_some((rival.cluster ^ own.incarnation, None))
}

/// A rival may list the seat of this very member, which the operator must not take for the other side.
fn on_other_hosts(facts: &MemberFacts<'_>, members: &[ListedMember]) -> String {
    labels(members.iter().filter(|it| members.len() == 1 || !it.has_any(&facts.flags.urls)))
}

fn compare(facts: &MemberFacts<'_>, report: &MemberReport, rival: &ClusterView) -> String {
    let own = waits::side(facts.view, facts.mates.iter().map(|(_, mate)| *mate));
    let its_mates = facts.rivals.iter().map(|(_, it)| *it).filter(|it| relation(rival, it) == Relation::Same);
    waits::split_brain(report, &own, &waits::side(rival, its_mates))
}
