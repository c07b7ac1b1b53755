//! The rules for a directory that holds a member. The same rules run before it opens and while it serves. Silence never
//! delays a start, because a whole cluster must be able to start at once.

use super::facts::MemberFacts;
use super::joining::lacks_room;
use super::verdict::{Change, Verdict};
use super::{NextStep, damage, placement, split, survivor};
use crate::cluster::start::inputs::DataState;
use crate::cluster::start::report::{ClusterView, ListedMember, Standing};

type Rule = fn(&MemberFacts<'_>) -> Verdict;

/// The first rule that names a step ends the round. If none does, the member serves.
const RULES: &[Rule] = &[
    choose_whom_to_ask,
    split::report,
    serve_without_auto,
    learn_from_mates,
    survivor::force_without_log,
    leave_if_removed,
    split::yield_on_proof,
    split::wait_until_resumed,
    damage::heal,
    examine_if_in_doubt,
    survivor::drop_outdated_code,
    survivor::explain_or_force,
    placement::wait_if_misplaced,
];

pub(super) fn decide(facts: &MemberFacts<'_>) -> Verdict {
    let mut changes = Vec::new();
    let step = RULES.iter().find_map(|rule| {
        let verdict = rule(facts);
        changes.extend(verdict.changes);
        verdict.step
    });
    Verdict { changes, step }
}

/// Ends the membership. The data stays until a cluster wants this process, which then applies like an empty one. It
/// will ask its old members and the `successors`.
pub(super) fn leave(facts: &MemberFacts<'_>, successors: &[ListedMember]) -> Verdict {
    let mut notes = facts.notes.clone();
    notes.note_removal(facts.view, facts.round.random);
    notes.seen.extend(successors.iter().flat_map(|member| member.urls.clone()));
    notes.urls.clone_from(&facts.flags.urls);
    if facts.misplacement.is_some() {
        // The directory may come from any cluster, so only the flags say which one to join.
        (notes.cluster, notes.seen) = Default::default();
    }
    let remark = "this member was removed, and is waiting to rejoin a cluster".to_owned();
    NextStep::Stop.after([
        Change::BecomeApplicant(Box::new(notes)),
        Change::Remark(remark),
        Change::SplitBrain(None),
    ])
}

/// Members and founders are always asked. The next round also asks callers that this one has missed, all members of
/// rivals, and members that have joined while this one was away.
fn choose_whom_to_ask(facts: &MemberFacts<'_>) -> Verdict {
    let is_open =
        |url: &&String| facts.flags.may_ask(url) && facts.answers.iter().all(|it| it.place != **url);
    let mut members: Vec<_> = facts.rivals.iter().flat_map(|(_, rival)| &rival.members).collect();
    for (report, mate) in &facts.mates {
        if let Standing::Yielded(rival) = &report.standing {
            members.extend(&rival.members);
        }
        members.extend(mate.members.iter().filter(|it| facts.led.is_none() && !facts.view.lists(it)));
    }
    let rivals = facts.rivals.iter().flat_map(|(report, _)| report.advertised());
    let urls = facts.memory.callers.iter().filter(is_open).chain(rivals);
    let urls = urls.chain(members.into_iter().flat_map(|member| &member.urls));
    Verdict::pass().with([Change::Callers(urls.cloned().collect())])
}

/// Without `auto`, a member reports a split brain, but nothing that it hears changes what it does.
fn serve_without_auto(facts: &MemberFacts<'_>) -> Verdict {
    facts.flags.fixed.map_or_else(Verdict::pass, |_| NextStep::Serve.into())
}

fn learn_from_mates(facts: &MemberFacts<'_>) -> Verdict {
    let own = facts.view;
    let accepting = || facts.mates.iter().map(|(_, mate)| mate).filter(|it| it.member(own.own).is_some());
    let trusted = accepting().flat_map(|mate| &mate.members).map(|member| member.id).collect();
    let votes = accepting().flat_map(|mate| &mate.votes).filter(|(id, _)| *id == own.own);
    let witnessed_vote = votes.map(|(_, term)| *term).fold(facts.memory.witnessed_vote, u64::max);
    // A member that has joined with an earlier release, or without `auto`, has no lineage yet.
    let mut sources =
        accepting().filter(|it| own.lineage.is_none() && own.is_confirmed() && it.leader == own.leader);
    Verdict::pass()
        .with([Change::Trusted(trusted), Change::WitnessedVote(witnessed_vote)])
        .with([Change::Resumed(facts.resumed.clone()), Change::Misplaced(facts.misplacement.is_some())])
        .with(sources.find_map(|mate| mate.lineage.clone()).map(Change::Lineage))
}

fn leave_if_removed(facts: &MemberFacts<'_>) -> Verdict {
    let own = facts.view;
    // A running member stops by itself, after it has told the others of its removal.
    let is_in_own_log = !facts.is_running() && own.removed.contains(&own.own);
    // The voters may not know of a removal that only a learner has applied, and may need this member to learn of it.
    let has_removed = |mate: &ClusterView| {
        mate.removed.contains(&own.own)
            && (mate.own == 0 || mate.is_confirmed() || mate.voters().any(|voter| voter.id == mate.own))
    };
    // A forced member has removed all others, too. Only the lineages show that a mate was not forced. Without them,
    // this member believes a removal that it has asked for, or that most voters confirm.
    let is_credible = |mate: &ClusterView| {
        facts.notes.own.has_resigned || (own.lineage.is_some() && mate.lineage.is_some())
    };
    let is_proven = facts.mates.iter().any(|(_, mate)| has_removed(mate) && is_credible(mate))
        || facts.most_voters(|_, mate| has_removed(mate));
    let has_majority =
        facts.led.is_some() || facts.most_voters(|report, it| report.is_active() && !it.has_dropped(own.own));
    // A learner that has no room for its first snapshot would keep all others from joining.
    let is_stuck = facts.is_running()
        && !own.has_data()
        && facts.led.is_some_and(|led| lacks_room(led, facts.round.room));
    if is_in_own_log || (is_proven && !has_majority) || is_stuck {
        leave(facts, &[])
    } else {
        Verdict::pass()
    }
}

/// An ordinary restart decides by the small files alone. A code, and the advice that names one, need the end of the log.
fn examine_if_in_doubt(facts: &MemberFacts<'_>) -> Verdict {
    // A lone voter that does not know one of its mates may be an old copy. Its log tells.
    let is_unknown = |mate: &ClusterView| mate.own != 0 && facts.view.member(mate.own).is_none();
    let may_be_old_copy = facts.view.members.len() <= 2 && facts.mates.iter().any(|(_, it)| is_unknown(it));
    let has_doubt = may_be_old_copy || facts.misplacement.is_some() || facts.code.is_some();
    if facts.state == DataState::Closed && has_doubt { NextStep::Examine.into() } else { Verdict::pass() }
}
