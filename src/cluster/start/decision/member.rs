//! The rules for a directory that holds a member, in their order. The same rules run before it opens and while it serves.
//! Silence never delays a start, because a whole cluster must be able to start at once.

use std::collections::BTreeSet;

use super::joining::lacks_room;
use super::{Decider, NextStep, Patience, Questions};
use crate::cluster::start::history::{Kinship, kinship};
use crate::cluster::start::inputs::{DataState, OwnMember, StartRound};
use crate::cluster::start::notes::StartNotes;
use crate::cluster::start::report::{ClusterView, MemberReport, PeerAnswer, Standing};

/// The other processes that hold the history of a member.
pub(super) struct OwnSide<'a> {
    pub mates: Vec<(&'a MemberReport, &'a ClusterView)>,
    /// A current view that lists the member. It may be its own.
    pub led: Option<&'a ClusterView>,
    /// It has a leader, or enough running voters to elect one.
    pub serves: bool,
}

impl Decider {
    pub(super) fn questions_of_member(&mut self, own: &OwnMember) -> Questions {
        self.memory.removed.clone_from(&own.view.removed);
        let asks_itself = own.state != DataState::Running && self.has_moved(&own.view);
        let members = own.view.members.iter().filter(|member| member.id != own.view.own || asks_itself);
        let members: BTreeSet<String> = members.flat_map(|member| member.urls.clone()).collect();
        let rivals =
            self.notes.own.yielded_to.iter().flat_map(|rival| &rival.members).flat_map(|it| &it.urls);
        let all = members.iter().chain(rivals).chain(self.flags.founder_urls()).chain(&self.memory.callers);
        // A report can stop this member, so it needs a certificate wherever raft's messages do.
        let is_safe = |url: &&String| !self.flags.needs_tls || !url.starts_with("http://");
        let urls = all.filter(|url| !self.flags.urls.contains(url)).filter(is_safe).cloned().collect();
        let patience = match own.state {
            DataState::Closed => Patience::Restart(members),
            DataState::Running if own.view.is_confirmed() => Patience::Serving,
            _ => Patience::Full,
        };
        let expects_founders = own.state == DataState::Running
            && !own.view.expected(&self.flags.name, &self.flags.founders).is_empty();
        let caller = self.flags.urls.first().filter(|_| self.memory.has_rival || expects_founders).cloned();
        Questions { urls, asks_service: patience == Patience::Full, patience, caller }
    }

    pub(super) fn as_member(&mut self, own: &OwnMember, round: &StartRound<'_>) -> NextStep {
        let side = self.own_side(own, round.answers());
        self.learn_from(&side, own, round.answers());
        let misplacement = self.misplacement(own, &side, round.answers());
        self.memory.is_misplaced = misplacement.is_some();
        if own.state == DataState::WithoutLog {
            return self.without_log(own, &side, round);
        }
        if let Some(step) = self.face_rivals(own, &side, round) {
            return step;
        }
        let is_stuck = own.state == DataState::Running
            && !own.view.has_data()
            && side.led.is_some_and(|led| lacks_room(led, round.room));
        if is_stuck || self.is_removed(own, &side) {
            return self.leave(own, round);
        }
        // The small files of a lone voter cannot tell whether it has missed that member.
        let may_be_old_copy = own.view.members.len() <= 2
            && side.mates.iter().any(|(_, mate)| mate.own != 0 && own.view.member(mate.own).is_none());
        let contender = side.mates.iter().find(|(report, _)| report.may_force).filter(|_| side.led.is_none());
        let obstacle = self.after_yielding(own, round.answers()).or(misplacement);
        if let Some(damage) = self.damage().cloned() {
            return obstacle.map_or_else(|| self.as_damaged(damage, own, &side, round), NextStep::Wait);
        }
        let has_doubt = may_be_old_copy || contender.is_some() || obstacle.is_some();
        if own.state == DataState::Closed && (has_doubt || self.fresh_code().is_some()) {
            return NextStep::Examine;
        }
        if let Some(step) = self.as_survivor(own, obstacle, round) {
            return step;
        }
        match contender.filter(|_| own.state != DataState::Running) {
            Some((report, _)) => NextStep::Wait(format!(
                "{} is deciding whether to continue alone. If that lasts, its log says why",
                report.name
            )),
            None if self.listens_first(own, round) => NextStep::Repeat,
            None => NextStep::Serve,
        }
    }

    /// Ends the membership. The data stays until a cluster wants this process, which then applies like an empty one.
    pub(super) fn leave(&mut self, own: &OwnMember, round: &StartRound<'_>) -> NextStep {
        self.notes.note_removal(&own.view, round.random);
        if self.memory.is_misplaced {
            // The directory may come from any cluster.
            (self.notes.cluster, self.notes.seen) = (None, Vec::new());
        }
        self.notes.urls.clone_from(&self.flags.urls);
        if own.state == DataState::Running {
            return NextStep::Stop;
        }
        self.remarks
            .push("this member was removed while it was down, and waits until a cluster wants it".to_owned());
        NextStep::Repeat
    }

    /// The answers of other processes, and the report of this one.
    pub(super) fn with_own_report(&self, answers: &[PeerAnswer]) -> Vec<MemberReport> {
        let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
        reports.filter(|report| report.process != self.process).cloned().chain([self.report()]).collect()
    }

    fn own_side<'a>(&self, own: &'a OwnMember, answers: &'a [PeerAnswer]) -> OwnSide<'a> {
        let others = answers.iter().filter_map(PeerAnswer::data).filter(|(it, _)| it.process != self.process);
        let mates: Vec<_> = others.filter(|(_, view)| kinship(&own.view, view) == Kinship::Same).collect();
        let id = own.view.own;
        let running =
            || mates.iter().filter(|(report, view)| report.view().is_some() && !view.has_dropped(id));
        let led =
            [&own.view].into_iter().chain(running().map(|(_, view)| *view)).find(|it| it.is_confirmed());
        let others = own.view.voters().filter(|voter| {
            voter.id != id
                && running()
                    .any(|(it, view)| view.own == voter.id || (view.own == 0 && voter.has_any(&it.urls)))
        });
        let (others, own_vote) = (others.count(), own.view.voters().filter(|voter| voter.id == id).count());
        let serves = led.is_some() || (others > 0 && others + own_vote > own.view.voters().count() / 2);
        OwnSide { mates, led, serves }
    }

    fn learn_from(&mut self, side: &OwnSide<'_>, own: &OwnMember, answers: &[PeerAnswer]) {
        let accepting = || side.mates.iter().filter(|(_, view)| view.member(own.view.own).is_some());
        self.memory.trusted =
            accepting().flat_map(|(_, view)| &view.members).map(|member| member.id).collect();
        let votes = accepting().flat_map(|(_, view)| &view.votes).filter(|(id, _)| *id == own.view.own);
        self.memory.witnessed_vote = votes.map(|(_, term)| *term).fold(self.memory.witnessed_vote, u64::max);
        // This member has joined by an earlier release, or by one that knew no lineage.
        if self.notes.own.lineage.is_none() && own.view.is_confirmed() {
            let mut current = accepting().filter(|(_, view)| view.leader == own.view.leader);
            self.notes.own.lineage = current.find_map(|(_, view)| view.lineage.clone());
        }
        self.memory.callers.retain(|url| {
            !(answers.iter().any(|answer| answer.place == *url)
                || self.flags.urls.contains(url)
                || (self.flags.needs_tls && url.starts_with("http://")))
        });
        // Members that have joined while this one was away have newer data.
        let unknown = accepting().flat_map(|(_, view)| &view.members).filter(|it| !own.view.lists(it));
        self.add_callers(unknown.filter(|_| side.led.is_none()).flat_map(|member| member.urls.clone()));
        for (report, _) in &side.mates {
            if let Standing::Yielded(rival) = &report.standing {
                self.add_callers(rival.members.iter().flat_map(|member| member.urls.clone()));
            }
        }
    }

    /// A member that was forced without a record has removed all others, too. It must not end a majority.
    fn is_removed(&mut self, own: &OwnMember, side: &OwnSide<'_>) -> bool {
        let id = own.view.own;
        // The voters may not know of a removal that only a learner has applied, and may need this member to learn it.
        let counts = |view: &ClusterView| {
            view.own == 0 || view.is_confirmed() || view.voters().any(|voter| voter.id == view.own)
        };
        let mut is_dropped = false;
        for (_, view) in side.mates.iter().filter(|(_, view)| view.has_dropped(id) && counts(view)) {
            self.overrule(own, view);
            is_dropped |= !self.has_overruled(view);
        }
        // A running member stops by itself when it has told the others of its removal.
        (own.state != DataState::Running && own.view.removed.contains(&id)) || (is_dropped && !side.serves)
    }
}

impl StartNotes {
    /// Records that the member with this view was removed. `id` is random.
    pub fn note_removal(&mut self, view: &ClusterView, id: u64) {
        let rivals = self.own.yielded_to.take().into_iter().flat_map(|rival| rival.members);
        let seen: BTreeSet<_> = view.members.iter().cloned().chain(rivals).flat_map(|it| it.urls).collect();
        (self.id, self.removed, self.cluster) = (id, Some(view.own), Some(view.cluster));
        (self.seen, self.urls) = (seen.into_iter().collect(), Vec::new());
    }
}
