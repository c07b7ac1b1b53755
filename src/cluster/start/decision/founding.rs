//! The rules while no cluster answers. Silence never founds one.
//!
//! A founder that sees only empty members publishes a plan with the ids of all founders. It founds when a later round
//! shows that plan at every founder. After that it publishes no other plan. So two plans cannot both be carried out,
//! unless all directories that have carried out the first one are lost.

use super::applicant::Meaning;
use super::{Decider, LISTENING_TIME, NextStep};
use crate::cluster::start::history::Lineage;
use crate::cluster::start::inputs::{BackupContent, StartRound};
use crate::cluster::start::notes::MemberRecord;
use crate::cluster::start::report::{
    FoundingPlan, Holding, ListedMember, MemberReport, PeerAnswer, Standing,
};

impl Decider {
    pub(super) fn without_cluster(&mut self, round: &StartRound<'_>) -> NextStep {
        let obstacles = self.obstacles(round.answers());
        if self.notes.removed.is_some() || !self.flags.is_founder() {
            let (why, last_resort) = match self.notes.removed {
                Some(_) => (
                    "this member was removed, and keeps its data until a cluster wants it",
                    ". If their data is lost for good, empty this member's data directory",
                ),
                None => ("--initial-cluster does not name this member, so it can only join", ""),
            };
            let details =
                if obstacles.is_empty() { "all others are empty".to_owned() } else { obstacles.join("; ") };
            return NextStep::Wait(format!(
                "{why}; no cluster answers: {details}. Start the other members{last_resort}"
            ));
        }
        if !obstacles.is_empty() {
            self.memory.plan = None;
            return NextStep::Wait(format!(
                "no cluster answers, and a new one begins only when all members say that they are empty: {}. Start \
                 these members. To give one up with its data, start it with an empty data directory",
                obstacles.join("; ")
            ));
        }
        if self.flags.founders.len() == 1 && round.uptime < LISTENING_TIME {
            return NextStep::Repeat;
        }
        match round.backup {
            None => NextStep::ReadBackup,
            Some(BackupContent::Nothing) if self.flags.expects_data => {
                self.memory.plan = None;
                NextStep::Wait(
                    "all founders are empty, but --expect-data is set. Put their data into the data directories. To start \
                     empty, unset that flag, or the chart's takeOver"
                        .to_owned(),
                )
            }
            Some(BackupContent::Nothing) => self.agree(None, round),
            Some(BackupContent::Point(point)) => self.agree(Some(point.clone()), round),
            Some(BackupContent::Obstacle(why)) => {
                self.memory.plan = None;
                NextStep::Wait(format!("all founders are empty, but {why}"))
            }
        }
    }

    /// The members that may have data, each with the reason.
    fn obstacles(&self, answers: &[PeerAnswer]) -> Vec<String> {
        let mut obstacles = Vec::new();
        for url in self.urls_to_ask() {
            // The other URLs of a founder need not work.
            let founder = self.flags.founders.iter().find(|founder| founder.urls.contains(&url));
            let is_meant = |report: &MemberReport| match founder {
                Some(founder) => report.name == founder.name && report.urls == founder.urls,
                None => report.urls.contains(&url),
            };
            if !empty(answers).any(|(report, ..)| is_meant(report)) {
                let answer = answers.iter().find(|answer| answer.place == url && !answer.is_of_service);
                let found = answer.map_or("was not asked yet".to_owned(), |answer| self.describe(answer));
                obstacles.push(match founder {
                    Some(founder) => format!("{} at {url} {found}", founder.name),
                    None => format!(
                        "{url} {found} (no flag names it, but this member has heard of it; to forget it, restart \
                         this member with an empty data directory)"
                    ),
                });
            }
        }
        let Some(service) = &self.flags.service else { return obstacles };
        let mut has_own_address = false;
        for answer in answers.iter().filter(|answer| answer.is_of_service) {
            match answer.holds() {
                Some(Holding::Nothing { id, .. }) if *id == self.notes.id => has_own_address = true,
                Some(Holding::Nothing { founders, .. }) => {
                    let is_rival =
                        !founders.is_empty() && !self.flags.founder_urls().any(|url| founders.contains(url));
                    obstacles.extend(
                        is_rival.then(|| format!("{} has other founders in --initial-cluster", answer.place)),
                    );
                }
                _ => obstacles.push(format!("{} of the service {}", answer.place, self.describe(answer))),
            }
        }
        // Otherwise the list of addresses is too old to be complete.
        if !has_own_address && obstacles.is_empty() && self.notes.removed.is_none() {
            obstacles.push(format!("{service} does not lead to this member yet"));
        }
        obstacles
    }

    fn agree(&mut self, point: Option<String>, round: &StartRound<'_>) -> NextStep {
        let (mut founders, mut plans) = (Vec::new(), Vec::new());
        for ListedMember { name, urls, .. } in &self.flags.founders {
            let other =
                empty(round.answers()).find(|(report, ..)| report.name == *name && report.urls == *urls);
            let (id, plan) = match other {
                Some((_, id, plan)) if *name != self.flags.name => (id, plan.cloned()),
                _ => (self.notes.id, self.memory.plan.clone()),
            };
            founders.push(ListedMember { id, name: name.clone(), urls: urls.clone(), is_learner: false });
            plans.push((name, plan));
        }
        let plan = FoundingPlan { founders, token: self.flags.token.clone(), point };
        if self.memory.plan.as_ref() != Some(&plan) {
            self.memory.plan = Some(plan);
            return NextStep::Repeat;
        }
        let Some((name, other)) = plans.into_iter().find(|(_, other)| other.as_ref() != Some(&plan)) else {
            let lineage = Lineage {
                token: Some(plan.token.clone()),
                began: round.clock,
                founders: plan.founders.clone(),
                is_restored: plan.point.is_some(),
                ..Lineage::default()
            };
            self.notes.own = MemberRecord::new(self.notes.id, Some(lineage));
            self.notes.founded = Some(plan.clone());
            return NextStep::Found(plan);
        };
        let list = |plan: &FoundingPlan| plan.founders.iter().map(|it| it.urls.clone()).collect::<Vec<_>>();
        let why = match other {
            Some(other) if list(&other) != list(&plan) => {
                "has another --initial-cluster; give all the same one"
            }
            Some(other) if other.token != plan.token => {
                "has another --initial-cluster-token; give all the same one"
            }
            Some(other) if other.point != plan.point => {
                "finds other data in --backup-to; give all the same backup"
            }
            _ => "has not agreed to a new cluster yet; if that lasts, its log says why",
        };
        NextStep::Wait(format!("all founders are empty, but {name} {why}"))
    }

    fn describe(&self, answer: &PeerAnswer) -> String {
        let report = match &answer.report {
            Ok(report) => report,
            Err(why) => return format!("does not answer ({why})"),
        };
        let waits = matches!(report.standing, Standing::Misplaced | Standing::Yielded(_));
        let meaning = report.data().map(|view| (view.cluster, self.meaning(answer, (report, view))));
        match (&report.holds, meaning) {
            (Holding::Nothing { .. }, _) => {
                format!("leads to {} with the URL {}", report.name, report.urls.join(","))
            }
            (Holding::Removed, _) => "has the data of a removed member".to_owned(),
            _ if waits => "has data and waits for an operator, as its log says".to_owned(),
            (_, Some((cluster, Meaning::OtherToken(token)))) => format!(
                "belongs to cluster {cluster:x} with another token (to join that cluster, set \
                 --initial-cluster-token to {token:?})"
            ),
            (_, Some((cluster, Meaning::OtherMembers))) => format!(
                "is {:?} of cluster {cluster:x}, which has none of the URLs in --initial-cluster under the same name \
                 (correct that list, or that member's URL with etcdctl member update)",
                report.name
            ),
            (_, Some((cluster, Meaning::Doubtful))) => format!(
                "is {:?} of cluster {cluster:x}, which lists some of the founders (to join that cluster, add this URL \
                 to --initial-cluster; to begin another one, choose another --initial-cluster-token)",
                report.name
            ),
            (_, Some((_, Meaning::Drill))) => format!(
                "is {:?} of a drill (to join that drill, add this member and its URL to --initial-cluster)",
                report.name
            ),
            _ => "is a member that has not opened or received its data yet".to_owned(),
        }
    }
}

/// The members without data, each with its id and its plan.
fn empty(answers: &[PeerAnswer]) -> impl Iterator<Item = (&MemberReport, u64, Option<&FoundingPlan>)> {
    answers.iter().filter_map(|answer| match &answer.report {
        Ok(report @ MemberReport { holds: Holding::Nothing { id, plan, .. }, .. }) => {
            Some((report, *id, plan.as_ref()))
        }
        _ => None,
    })
}
