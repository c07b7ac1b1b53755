//! A member without a leader, and the two flags that let it continue alone. They may stay set, and all members may have
//! them. So a flag acts only on the state that its operator was shown: newer data withdraws a code for good.

use super::majority::{Majority, majority, recovery_code};
use super::member::OwnSide;
use super::rivals::{EMPTY_IT, highest_revision, two_histories};
use super::{Decider, LISTENING_TIME, NextStep};
use crate::cluster::start::history::{Force, raised_above};
use crate::cluster::start::inputs::{DataState, OwnMember, StartRound};
use crate::cluster::start::report::{ClusterView, MemberReport, Standing};
use crate::config::{DRILL, MOVED};

pub(super) const ONLY_FOR_LOST_LOG: &str = "with --initial-cluster-state=auto, --force-new-cluster is only for a lost \
     raft log: a flag that stays set would discard the other members at each start. Remove it. After the loss of a \
     majority, the log names a code for --continue-alone";

impl Decider {
    /// The code of `--continue-alone`, unless it is known to have no effect.
    pub(super) fn fresh_code(&self) -> Option<&String> {
        let is_own = |code: &&String| code.rsplit_once(':').is_some_and(|(name, _)| name == self.flags.name);
        self.flags
            .code
            .as_ref()
            .filter(is_own)
            .filter(|code| self.notes.own.spent_code.as_ref() != Some(code))
    }

    /// Forces, or explains a wait. `obstacle` is the reason why this member must not serve as it is. `None` lets it.
    pub(super) fn as_survivor(
        &mut self,
        own: &OwnMember,
        obstacle: Option<String>,
        round: &StartRound<'_>,
    ) -> Option<NextStep> {
        let view = self.with_notes(own.view.clone());
        let endings: &[&str] = if self.memory.is_misplaced { &[MOVED, DRILL] } else { &[""] };
        let code = recovery_code(&self.flags.name, &view);
        let is_valid = |given: &String| given.strip_prefix(&code).is_some_and(|rest| endings.contains(&rest));
        if !self.fresh_code().is_some_and(is_valid) {
            self.drop_code(own, "its code is for another member, another address, or an earlier state");
        }
        // The log of an old copy has grown to a state whose code was tried too early.
        if self.notes.own.spent_code.as_ref().is_some_and(is_valid) {
            self.notes.own.offer = self.notes.own.offer_at(view.last_entry);
            self.notes.own.offer.withdrawals += 1;
        }
        let is_running = own.state == DataState::Running;
        if view.is_confirmed() || !(is_running || obstacle.is_some() || self.fresh_code().is_some()) {
            return None;
        }
        if let Some(rival) = self.active_rival(own, round.answers()) {
            self.withdraw_offer(own, "another cluster has the place of this one");
            return obstacle.or_else(|| is_running.then(|| two_histories(rival))).map(NextStep::Wait);
        }
        let reports = self.with_own_report(round.answers());
        let loss = match majority(&view, &reports) {
            Majority::Missing(loss) => loss,
            present => {
                self.withdraw_offer(own, "a majority of the members is back");
                return obstacle
                    .or_else(|| is_running.then(|| self.no_leader(own, &present)))
                    .map(NextStep::Wait);
            }
        };
        let advice = match loss.advice(round) {
            Ok(advice) => advice,
            Err(read) => return Some(read),
        };
        match loss.survivor {
            Some((report, _)) if report.process == self.process && loss.opening.is_none() => {
                if self.fresh_code().is_some() {
                    return Some(self.continue_alone(own, &reports, round));
                }
                self.notes.own.offer = self.notes.own.offer_at(view.last_entry);
                self.notes.own.offer.since.get_or_insert(round.clock);
            }
            Some((report, newest)) if newest.last_entry > view.last_entry => {
                self.withdraw_offer(own, &format!("{} has newer data", report.name));
            }
            _ => {}
        }
        match obstacle {
            Some(obstacle) => Some(NextStep::Wait(format!("{obstacle}. As for the data here, {advice}"))),
            None => (is_running || self.fresh_code().is_some()).then_some(NextStep::Wait(advice)),
        }
    }

    /// `--force-new-cluster` for a member that has lost its raft log. Any other member with data has more than this one.
    pub(super) fn without_log(
        &mut self,
        own: &OwnMember,
        side: &OwnSide<'_>,
        round: &StartRound<'_>,
    ) -> NextStep {
        let reports = self.with_own_report(round.answers());
        let has_more = |report: &MemberReport| {
            report.standing != Standing::WithoutData || (report.may_force && report.name < self.flags.name)
        };
        self.notes.own.was_refused |= side.mates.iter().any(|(report, _)| has_more(report))
            || self.active_rival(own, round.answers()).is_some()
            || self.notes.own.yielded_to.is_some();
        if self.notes.own.was_refused {
            return NextStep::Refuse(format!(
                "--force-new-cluster is refused, because another member has answered with the cluster's data. Remove \
                 the flag, {EMPTY_IT}. If all others have been lost since, start it once with \
                 --initial-cluster-state=new instead"
            ));
        }
        if let Some(MemberReport { name, .. }) =
            reports.iter().find(|it| it.is_opening() && it.data().is_none())
        {
            return NextStep::Wait(format!(
                "--force-new-cluster does not act yet. Wait until {name} has opened its data. If it cannot, stop {name}"
            ));
        }
        match round.backup_end {
            _ if own.view.members.len() > 1 && round.uptime < LISTENING_TIME => NextStep::Repeat,
            None => NextStep::ReadBackupEnd(own.view.cluster),
            Some(_) => NextStep::Force(self.new_force(&own.view, &reports, round)),
        }
    }

    fn continue_alone(&self, own: &OwnMember, reports: &[MemberReport], round: &StartRound<'_>) -> NextStep {
        // Members that were started together with this one are not listening yet.
        if round.uptime < LISTENING_TIME {
            return NextStep::Repeat;
        }
        // An earlier release has not noted when it showed the code. That was after the last write, at any rate.
        let written_at = self.notes.own.last_write.map_or(0, |write| write.time);
        let shown_at = self.notes.own.offer_at(own.view.last_entry).since.unwrap_or(written_at);
        // A directory that may be a copy accepts no loss for the others, and neither does a time from another clock.
        let shown_at = if self.memory.is_misplaced || shown_at > round.clock { 0 } else { shown_at };
        NextStep::Force(Force { shown_at: Some(shown_at), ..self.new_force(&own.view, reports, round) })
    }

    /// Finishes a force that a crash has interrupted. A clone would begin the same generation a second time.
    pub(super) fn resume_force(&mut self, force: Force) -> NextStep {
        self.memory.is_misplaced = !self.flags.own().has_any(&force.urls);
        if !self.memory.is_misplaced {
            return NextStep::Force(force);
        }
        NextStep::Wait(format!(
            "the data directory holds the member that has begun to continue alone at {}. Start it once with that \
             value in --initial-advertise-peer-urls. If this is only a copy, {EMPTY_IT}",
            force.urls.join(",")
        ))
    }

    /// `begin_force` adds the rest, when the data is open.
    fn new_force(&self, own: &ClusterView, reports: &[MemberReport], round: &StartRound<'_>) -> Force {
        let of_report = |report: &MemberReport| match (&report.standing, report.data()) {
            (Standing::Yielded(rival), Some(view)) => rival.revision.max(highest_revision(view)),
            (_, Some(view)) if view.cluster == own.cluster => highest_revision(view),
            _ => 0,
        };
        let known = reports.iter().map(of_report).fold(round.backup_end.unwrap_or(0), i64::max);
        Force {
            id: round.random,
            revision: raised_above(known, round.clock),
            has_moved: self.memory.is_misplaced,
            is_drill: self.fresh_code().is_some_and(|code| code.ends_with(DRILL)),
            urls: self.flags.urls.clone(),
            ..Force::default()
        }
    }

    fn withdraw_offer(&mut self, own: &OwnMember, why: &str) {
        let mut offer = self.notes.own.offer_at(own.view.last_entry);
        if offer.since.take().is_some() || self.fresh_code().is_some() {
            offer.withdrawals += 1;
            self.notes.own.offer = offer;
        }
        self.drop_code(own, why);
    }

    fn drop_code(&mut self, own: &OwnMember, why: &str) {
        // Later starts need not examine the data for it.
        if own.view.has_data() && self.fresh_code().is_some() {
            self.notes.own.spent_code.clone_from(&self.flags.code);
        }
        if self.flags.code.take().is_some() {
            self.remarks.push(format!("--continue-alone has no effect: {why}"));
        }
    }

    fn no_leader(&self, own: &OwnMember, majority: &Majority<'_>) -> String {
        let Majority::Led(led) = majority else {
            return "enough members answer, but this one has no leader yet. If that lasts, check that all members \
                    reach each other's peer URLs, and restart this member if its address has changed"
                .to_owned();
        };
        match led.member(own.view.own) {
            None => two_histories(led),
            Some(_) if !own.view.has_data() => "this member waits for the data of the leader".to_owned(),
            Some(listed) => format!(
                "the others have a leader, but this member is not in sync with it. If that lasts, check that they \
                 reach it at {}. If its address has changed, run etcdctl member update {:x} --peer-urls={}",
                listed.urls.join(","),
                listed.id,
                self.flags.urls.join(",")
            ),
        }
    }
}
