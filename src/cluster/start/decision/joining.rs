//! The rules when a cluster answers. An id that may have voted is never used again: it is removed, and a learner is
//! added. Each step follows from the members that the cluster lists, so any step may be repeated or interrupted.

use super::majority::{Majority, majority};
use super::rivals::{EMPTY_IT, labels};
use super::{Decider, JoinRequest, NextStep};
use crate::cluster::start::history::{Kinship, kinship};
use crate::cluster::start::inputs::{DataState, DiskRoom, OwnMember, StartRound};
use crate::cluster::start::notes::{MemberRecord, UnfinishedStep};
use crate::cluster::start::report::{
    ClusterView, FoundingPlan, Holding, Leadership, ListedMember, MemberReport, PeerAnswer, Standing,
};
use crate::state::members::size::is_wanted;

/// Of the folders whose writes the cluster has, this many are kept while there is room.
const KEPT_FOLDERS: usize = 2;
/// The log and the reserve of a new member.
const EMPTY_MEMBER_BYTES: u64 = 96 << 20;

impl Decider {
    /// `view` is the best one among the answers.
    pub(super) fn join(&mut self, view: &ClusterView, round: &StartRound<'_>) -> NextStep {
        let answers = round.answers();
        let views = || answers.iter().filter_map(PeerAnswer::view).filter(|it| it.cluster == view.cluster);
        let is_used = |id: u64| {
            views().any(|view| {
                let has_name = view.member(id).is_some_and(|member| !member.name.is_empty());
                has_name || view.begun.contains(&id) || view.removed.contains(&id)
            })
        };
        if is_used(self.notes.id) {
            self.notes.id = round.random;
            return NextStep::Repeat;
        }
        let is_wanted = is_wanted(&self.flags.name, view.size);
        let earlier = view.members.iter().find(|member| member.has_any(&self.flags.urls));
        // An operator has added this member, or its directory was lost before its first message.
        if let Some(unused) = earlier.filter(|member| member.urls == self.flags.urls && !is_used(member.id))
            && (is_wanted || !unused.is_learner)
            && self.notes.removed != Some(unused.id)
            && view.voters().all(|voter| voter.id == unused.id || has_answered(voter, view, answers))
        {
            self.notes.id = unused.id;
        }
        let is_listed = view.member(self.notes.id).is_some();
        if !is_listed && view.leader == Leadership::Absent {
            return match majority(view, &self.with_own_report(answers)) {
                Majority::Missing(loss) => loss.advice(round).map_or_else(|read| read, NextStep::Wait),
                _ => NextStep::Wait(
                    "the members of the cluster answer, but have not elected a leader yet. If that lasts, their \
                     logs say why"
                        .to_owned(),
                ),
            };
        }
        if let Some(why) = self.why_unwelcome(view, earlier).filter(|_| !is_listed) {
            return NextStep::Wait(why);
        }
        if let Some(own) = self.own.clone() {
            return self.set_aside(&own, view);
        }
        match (make_room(view, round.room), earlier) {
            (Some(step), _) => step,
            _ if is_listed => self.enter(view, views().find_map(|view| view.founded.as_ref())),
            (None, Some(earlier)) => {
                NextStep::Request(Box::new(view.clone()), JoinRequest::Remove(earlier.id))
            }
            (None, None) => self.add_learner(view, round),
        }
    }

    /// `earlier` is the member that the cluster lists at the URLs of this one.
    fn why_unwelcome(&self, view: &ClusterView, earlier: Option<&ListedMember>) -> Option<String> {
        let name = &self.flags.name;
        // The leader removes unwanted members by their names, so it would keep an id that never got one.
        if earlier.is_some_and(|earlier| earlier.name.is_empty()) {
            return None;
        }
        if !is_wanted(name, view.size) {
            return Some(format!(
                "the cluster has the size {}, so it does not want {name}. This member stays idle: stop it, or raise \
                 the size with decklog resize",
                view.size.unwrap_or_default()
            ));
        }
        match (earlier, view.members.iter().find(|member| member.name == *name)) {
            (Some(earlier), _) if earlier.name != *name => Some(format!(
                "the cluster lists {} at the URL of this member, whose name is {name}. Correct --name or the URL. To \
                 replace that member, run etcdctl member remove {:x}",
                earlier.name, earlier.id
            )),
            (None, Some(namesake)) => Some(format!(
                "the cluster has another member with the name {name}, at {}. Choose another --name, or run etcdctl \
                 member remove {:x}",
                namesake.urls.join(","),
                namesake.id
            )),
            _ => None,
        }
    }

    /// Gives up the data of the removed member, unless it has writes whose loss no operator has accepted.
    fn set_aside(&mut self, own: &OwnMember, view: &ClusterView) -> NextStep {
        let kinship = kinship(&own.view, view);
        let is_removed = kinship == Kinship::Same && view.removed.contains(&own.view.own);
        // Without a lineage, the removal may come from a force by an earlier release.
        let is_regular = is_removed
            && (own.view.removed.contains(&own.view.own)
                || self.notes.own.has_resigned
                || (own.view.lineage.is_some() && view.lineage.is_some()));
        if !is_regular && own.state == DataState::Closed {
            return NextStep::Examine;
        }
        let last_write = self.notes.own.last_write.filter(|_| own.state == DataState::Examined);
        let may_leave = match kinship {
            Kinship::Successor(force) => self.is_given_up(force),
            other => matches!(other, Kinship::Same | Kinship::Foreign),
        };
        if !may_leave {
            return NextStep::Wait(format!(
                "this member was removed, and has writes that the cluster of {} has lost since. To give them up, \
                 {EMPTY_IT}",
                labels(&view.members)
            ));
        }
        let is_covered = match kinship {
            Kinship::Successor(force) => last_write.is_some_and(|write| write.entry <= force.kept),
            _ => is_regular || last_write.is_some_and(|write| write.entry == (0, 0)),
        };
        let covered_by = is_covered.then(|| view.tag());
        self.notes.own.unfinished = Some(UnfinishedStep::SetAside { covered_by });
        NextStep::SetAside { covered_by }
    }

    /// A late founder begins with the first state, like the others. If that takes a restore, it prefers a snapshot from
    /// the leader, because the backup may no longer have the point.
    fn enter(&mut self, view: &ClusterView, plan: Option<&FoundingPlan>) -> NextStep {
        let plan = plan.filter(|plan| plan.founders.iter().any(|founder| founder.id == self.notes.id));
        let is_first = self.notes.removed.take().is_none();
        self.notes.own = MemberRecord::new(self.notes.id, view.lineage.clone());
        match plan.filter(|plan| is_first && (plan.point.is_none() || !view.is_confirmed())) {
            Some(plan) => {
                self.notes.founded = Some(plan.clone());
                NextStep::Found(plan.clone())
            }
            None => NextStep::Enter(Box::new(view.clone())),
        }
    }

    fn add_learner(&mut self, view: &ClusterView, round: &StartRound<'_>) -> NextStep {
        let request = |change| NextStep::Request(Box::new(view.clone()), change);
        if view.takes_learner {
            return request(JoinRequest::Add(self.notes.id));
        }
        let learners: Vec<_> = view.members.iter().filter(|member| member.is_learner).collect();
        let is_starting = |learner: &ListedMember| {
            let is_it = |report: &MemberReport| {
                learner.has_any(&report.urls)
                    && report.holds == Holding::Unopened
                    && matches!(report.standing, Standing::Starting | Standing::WithoutData)
            };
            round.answers().iter().any(|answer| answer.report.as_ref().is_ok_and(is_it))
        };
        let silent =
            learners.iter().filter(|it| !has_answered(it, view, round.answers()) && !is_starting(it));
        let since = |id| self.memory.silent_since.get(&id).copied().unwrap_or(round.uptime);
        self.memory.silent_since = silent.map(|learner| (learner.id, since(learner.id))).collect();
        // A learner has no vote, so its removal loses nothing. The leader refuses it while it reaches the learner.
        match self.memory.silent_since.iter().find(|(_, since)| round.uptime >= **since + self.flags.patience)
        {
            Some((id, _)) => request(JoinRequest::Remove(*id)),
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
        format!(", or move removed-{folder:016x} away, which may have writes that the cluster lacks")
    };
    is_short.then(|| {
        NextStep::Wait(format!(
            "the data directory has no room for the cluster's {} MiB and a log. Enlarge its volume{}",
            view.bytes >> 20,
            room.aside.iter().map(|folder| remedy(folder.member)).collect::<String>()
        ))
    })
}
