//! The rules when a cluster answers. An id that may have voted is never used again: it is removed, and a learner is
//! added. Each step follows from the members that the cluster lists, so any step may be repeated or interrupted.

use super::{Applicant, NextStep, SurveyRound};
use crate::cluster::auto::majority::{MajorityVerdict, without_leader};
use crate::cluster::auto::report::{
    ClusterView, FoundingPlan, Holding, Leadership, ListedMember, PeerAnswer,
};
use crate::state::members::size::is_wanted;
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;

impl Applicant {
    /// `view` is the best one among the answers.
    pub(super) fn join(&mut self, view: &ClusterView, round: &SurveyRound<'_>) -> NextStep {
        let views =
            || round.answers.iter().filter_map(PeerAnswer::view).filter(|it| it.cluster == view.cluster);
        let is_used = |id: u64| {
            views().any(|view| {
                let has_name = view.member(id).is_some_and(|member| !member.name.is_empty());
                has_name || view.begun.contains(&id) || view.removed.contains(&id)
            })
        };
        if is_used(self.notes.id) {
            self.notes.id = round.spare_id;
            return NextStep::Repeat;
        }
        let (name, urls) = (&self.settings.name, &self.settings.urls);
        let is_wanted = is_wanted(name, view.size);
        let earlier = view.members.iter().find(|member| member.has_any(urls));
        // An operator has added this member, or its directory was lost before its first message.
        if let Some(unused) = earlier.filter(|member| member.urls == *urls && !is_used(member.id))
            && (is_wanted || !unused.is_learner)
            && view.voters().all(|voter| voter.id == unused.id || has_answered(voter, view, round.answers))
        {
            self.notes.id = unused.id;
        }
        if view.member(self.notes.id).is_some() {
            return self.enter(view, views().find_map(|view| view.founded.as_ref()));
        }
        if view.leader == Leadership::Absent {
            let own = PeerAnswer { place: String::new(), is_of_service: false, report: Ok(self.report()) };
            return NextStep::Wait(match without_leader(view.cluster, &[round.answers, &[own]].concat()) {
                MajorityVerdict::Missing(why) => why,
                _ => "the members of the cluster answer, but have not elected a leader yet".to_owned(),
            });
        }
        // The leader removes unwanted members by their names, so it would keep an id that never got one.
        if !is_wanted && earlier.is_none_or(|earlier| !earlier.name.is_empty()) {
            return NextStep::Wait(format!(
                "the cluster has the size {}, so it does not want {name}. This member stays idle: stop it, or raise \
                 the size with decklog resize",
                view.size.unwrap_or_default()
            ));
        }
        match (earlier, view.members.iter().find(|member| member.name == *name)) {
            (Some(earlier), _) => NextStep::Request(Box::new(view.clone()), Change::Remove(earlier.id)),
            (None, Some(namesake)) => NextStep::Wait(format!(
                "the cluster has another member with the name {name}, at {}. Choose another --name, or run etcdctl \
                 member remove {:x}",
                namesake.urls.join(","),
                namesake.id
            )),
            (None, None) => self.add_learner(view, round),
        }
    }

    /// A late founder begins with the first state, like the others. If that takes a restore, it prefers a snapshot from
    /// the leader, because the backup may no longer have the point.
    fn enter(&mut self, view: &ClusterView, plan: Option<&FoundingPlan>) -> NextStep {
        let plan = plan.filter(|plan| plan.founders.iter().any(|founder| founder.id == self.notes.id));
        match plan.filter(|plan| !self.holds_removed && (plan.point.is_none() || !view.is_confirmed())) {
            Some(plan) => {
                self.notes.founded = Some(plan.clone());
                NextStep::Found(plan.clone())
            }
            None => NextStep::Enter(Box::new(view.clone())),
        }
    }

    fn add_learner(&mut self, view: &ClusterView, round: &SurveyRound<'_>) -> NextStep {
        let request = |change| NextStep::Request(Box::new(view.clone()), change);
        if view.takes_learner {
            let (id, peer_ur_ls) = (self.notes.id, self.settings.urls.clone());
            return request(Change::Add(Member { id, peer_ur_ls, is_learner: true, ..Member::default() }));
        }
        let learners: Vec<_> = view.members.iter().filter(|member| member.is_learner).collect();
        let is_starting = |learner: &ListedMember| {
            round
                .answers
                .iter()
                .any(|answer| answer.is_at(learner) && answer.holds() == Some(&Holding::Unopened))
        };
        let silent = learners.iter().filter(|it| !has_answered(it, view, round.answers) && !is_starting(it));
        let since = |id| self.silent_since.get(&id).copied().unwrap_or(round.now);
        self.silent_since = silent.map(|learner| (learner.id, since(learner.id))).collect();
        // A learner has no vote, so its removal loses nothing. The leader refuses it while it reaches the learner.
        match self.silent_since.iter().find(|(_, since)| round.now >= **since + self.settings.patience) {
            Some((id, _)) => request(Change::Remove(*id)),
            None => NextStep::Wait(format!(
                "the cluster takes no further learner until {} votes. A learner that stays silent is removed. If it \
                 is meant to stay a learner, raise --max-learners on all members",
                learners.iter().map(|learner| learner.label()).collect::<Vec<_>>().join(" or ")
            )),
        }
    }
}

fn has_answered(member: &ListedMember, view: &ClusterView, answers: &[PeerAnswer]) -> bool {
    answers.iter().any(|answer| answer.is_from(view.cluster, member))
}
