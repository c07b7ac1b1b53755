//! Two histories in the place of one cluster: which side yields, and what ends its wait. A member writes down that it
//! has yielded before anything else, and silence never undoes that.

use super::claims::{Claim, is_chosen};
use super::member::OwnSide;
use super::{Decider, NextStep};
use crate::cluster::start::history::{Force, Kinship, kinship};
use crate::cluster::start::inputs::{DataState, OwnMember, StartRound};
use crate::cluster::start::notes::Rival;
use crate::cluster::start::report::{ClusterView, Holding, ListedMember, MemberReport, PeerAnswer, Standing};

pub(super) const EMPTY_IT: &str =
    "stop this member, move its data away, and start it with an empty data directory";
/// A running side may miss its leader and some answers for this many rounds, and still be healthy.
const ELECTION_ROUNDS: u64 = 3;

impl Decider {
    /// Yields to a rival, or ends an earlier yield. `None` if the other rules decide.
    pub(super) fn face_rivals(
        &mut self,
        own: &OwnMember,
        side: &OwnSide<'_>,
        round: &StartRound<'_>,
    ) -> Option<NextStep> {
        let answers = round.answers();
        let claims = answers.iter().filter_map(|answer| Some((answer, self.claim(own, answer)?)));
        let claims: Vec<_> = claims.collect();
        self.memory.has_rival = !claims.is_empty();
        self.memory.rounds_down = if side.serves { 0 } else { self.memory.rounds_down + 1 };
        let is_down =
            self.memory.rounds_down > if own.state == DataState::Running { ELECTION_ROUNDS } else { 0 };
        let mut winners = Vec::new();
        for (answer, claim) in claims {
            let (report, view) = answer.data()?;
            self.add_callers(
                view.members.iter().flat_map(|member| &member.urls).chain(&report.urls).cloned(),
            );
            let is_open = is_down && !self.has_overruled(view);
            let wins = match claim {
                Claim::Certain => true,
                // The record would follow the directory back to its own host.
                _ if self.memory.is_misplaced && view.cluster != own.view.cluster => false,
                Claim::Stronger => view.is_confirmed() || (is_open && is_assembling(view, answers)),
                Claim::Weaker => view.is_confirmed() && is_open,
                Claim::Void => false,
            };
            if wins {
                winners.push((claim == Claim::Certain, report, view))
            } else {
                self.overrule(own, view)
            }
        }
        let winner = winners
            .into_iter()
            .max_by_key(|(is_certain, _, view)| (*is_certain, view.leader, view.last_entry));
        let Some((_, report, view)) = winner else {
            let ended = self
                .notes
                .own
                .yielded_to
                .take_if(|rival| has_gone(rival, own, side, answers, &self.flags.urls));
            return ended.map(|_| NextStep::Repeat);
        };
        let kinship = kinship(&own.view, view);
        self.yield_to(report, view, kinship);
        match (own.state, kinship) {
            (DataState::Running, _) => Some(NextStep::Stop),
            (DataState::Closed, _) => Some(NextStep::Examine),
            (_, Kinship::Successor(force)) if view.is_confirmed() && self.is_given_up(force) => {
                Some(self.leave(own, round))
            }
            _ => None,
        }
    }

    /// Whether each write of this member was kept by a force, or was made before its operator accepted the loss.
    pub(super) fn is_given_up(&self, force: &Force) -> bool {
        let last_write = self.notes.own.last_write;
        last_write.is_some_and(|write| write.entry <= force.kept || Some(write.time) <= force.shown_at)
    }

    /// The reason for the wait of a member that has yielded.
    pub(super) fn after_yielding(&self, own: &OwnMember, answers: &[PeerAnswer]) -> Option<String> {
        let rival = self.notes.own.yielded_to.as_ref()?;
        let others = labels(&rival.members);
        let Some(view) = self.active_rival(own, answers) else {
            return Some(format!(
                "this member has given way to the cluster of {others}, which does not serve now. Start that cluster. \
                 To give the data here up, {EMPTY_IT}"
            ));
        };
        Some(match kinship(&own.view, view) {
            Kinship::Successor(force) if !view.is_confirmed() && self.is_given_up(force) => format!(
                "the cluster has continued with {}, and this member joins when it has a leader. If that lasts, their \
                 logs say why",
                labels(&view.members)
            ),
            _ => two_histories(view),
        })
    }

    /// A member of another history in the place of this one's, which has not yielded.
    pub(super) fn active_rival<'a>(
        &self,
        own: &OwnMember,
        answers: &'a [PeerAnswer],
    ) -> Option<&'a ClusterView> {
        let is_rival = |answer: &&PeerAnswer| self.claim(own, answer).is_some();
        answers.iter().filter(is_rival).filter_map(|it| Some(it.data()?.1)).max_by_key(|view| view.leader)
    }

    /// Notes that a member of another history has met this one while it had a leader. That member then cannot take the
    /// place during a restart of this side.
    pub(super) fn overrule(&mut self, own: &OwnMember, other: &ClusterView) {
        if own.view.is_confirmed() && !self.has_overruled(other) {
            let answering = ListedMember { id: other.own, ..ListedMember::default() };
            self.notes.own.overrule(other.tag(), &[answering]);
            self.remarks.push(format!(
                "{} has other data than this cluster, which keeps serving. Unless that member stops serving by \
                 itself, stop it, and start it with an empty data directory",
                other.member(other.own).map_or_else(|| labels(&other.members), ListedMember::label)
            ));
        }
    }

    pub(super) fn has_overruled(&self, other: &ClusterView) -> bool {
        self.notes.own.overruled.contains(&(other.tag(), other.own))
    }

    fn yield_to(&mut self, report: &MemberReport, view: &ClusterView, kinship: Kinship<'_>) {
        let earlier = self.notes.own.yielded_to.take();
        // Later revisions of the same rival are not noted, because the notes would change in every round.
        let revision = match &earlier {
            Some(earlier) if earlier.tag == view.tag() && earlier.revision > 0 => earlier.revision,
            _ => highest_revision(view).max(earlier.as_ref().map_or(0, |earlier| earlier.revision)),
        };
        let is_forced = matches!(kinship, Kinship::Successor(_) | Kinship::Sibling { .. }) && is_chosen(view);
        self.notes.own.yielded_to = Some(Rival {
            tag: view.tag(),
            members: view
                .members
                .iter()
                .map(|it| if it.id == view.own { report.as_member(it.id) } else { it.clone() })
                .collect(),
            revision,
            is_foreign: kinship == Kinship::Foreign,
            is_chosen: is_forced || earlier.is_some_and(|earlier| earlier.is_chosen),
        });
    }
}

/// The advice for a member whose data differs from that of a rival.
pub(super) fn two_histories(rival: &ClusterView) -> String {
    let name = rival.member(rival.own).map_or_else(|| "another member".to_owned(), ListedMember::label);
    format!(
        "there are two histories: {name} serves another cluster in the place of this one, and each side may have \
         writes that the other lacks. To keep that side, {EMPTY_IT}. To keep this side, stop the members that have \
         the other data (of {}), start them with empty data directories, and read this line again",
        labels(&rival.members)
    )
}

pub(super) fn labels(members: &[ListedMember]) -> String {
    let mut labels: Vec<_> = members.iter().map(ListedMember::label).collect();
    labels.sort_unstable();
    labels.join(", ")
}

/// A view from the small files has no revision, but that of its generation.
pub(super) fn highest_revision(view: &ClusterView) -> i64 {
    view.forces().iter().map(|force| force.revision).fold(view.revision, i64::max)
}

/// Whether a majority of a side runs or starts.
fn is_assembling(side: &ClusterView, answers: &[PeerAnswer]) -> bool {
    let is_there = |voter: &&ListedMember| {
        let mut all = answers.iter().filter_map(PeerAnswer::data);
        all.any(|(report, view)| report.is_active() && view.own == voter.id && view.tag() == side.tag())
    };
    side.voters().filter(is_there).count() > side.voters().count() / 2
}

/// Whether every host of a rival has answered, and none will serve its data. `urls` are those of this process.
fn has_gone(
    rival: &Rival,
    own: &OwnMember,
    side: &OwnSide<'_>,
    answers: &[PeerAnswer],
    urls: &[String],
) -> bool {
    let is_free = |report: &MemberReport| match (&report.holds, report.data()) {
        (Holding::Nothing { .. }, _) => true,
        _ if matches!(report.standing, Standing::Yielded(_)) && side.led.is_some() => true,
        (_, Some(view)) => {
            let is_of_rival =
                view.tag() == rival.tag && rival.members.iter().any(|member| member.id == view.own);
            kinship(&own.view, view) == Kinship::Same && (rival.is_foreign || !is_of_rival)
        }
        (_, None) => false,
    };
    let has_left = |member: &ListedMember| {
        answers.iter().any(|answer| answer.is_at(member) && answer.report.as_ref().is_ok_and(is_free))
    };
    let others: Vec<_> = rival.members.iter().filter(|member| !member.has_any(urls)).collect();
    (!rival.is_chosen || side.led.is_some()) && !others.is_empty() && others.into_iter().all(has_left)
}
