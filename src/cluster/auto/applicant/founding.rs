//! The rules while no cluster answers. Silence never founds one.
//!
//! A founder that sees only empty members publishes a plan with the ids of all founders. It founds when a later round
//! shows that plan at every founder. After that it publishes no other plan. So two plans cannot both be carried out,
//! unless all directories that have carried out the first one are lost.

use std::time::Duration;

use super::{Applicant, BackupContent, NextStep, SurveyRound};
use crate::cluster::auto::report::{FoundingPlan, Holding, ListedMember, MemberReport, PeerAnswer};

/// A lone founder waits this long for calls. The members of a cluster that has grown from it call each second.
const LISTENING_TIME: Duration = Duration::from_millis(2500);

impl Applicant {
    pub(super) fn without_cluster(&mut self, round: &SurveyRound<'_>) -> NextStep {
        let obstacles = self.obstacles(round.answers);
        if self.holds_removed || !self.is_founder() {
            let why = match self.holds_removed {
                true => "this member was removed, and keeps its data until a cluster wants it",
                false => "--initial-cluster does not name this member, so it can only join",
            };
            let details =
                if obstacles.is_empty() { "all others are empty".to_owned() } else { obstacles.join("; ") };
            return NextStep::Wait(format!("{why}; no cluster answers: {details}. Start the other members"));
        }
        if !obstacles.is_empty() {
            return NextStep::Wait(format!(
                "no cluster answers, and a new one begins only when all members say that they are empty: {}. Start \
                 these members. To give one up with its data, start it with an empty data directory",
                obstacles.join("; ")
            ));
        }
        if self.settings.founders.len() == 1 && round.now < LISTENING_TIME {
            return NextStep::Repeat;
        }
        match round.backup {
            None => NextStep::ReadBackup,
            Some(BackupContent::Nothing) => self.agree(None, round.answers),
            Some(BackupContent::Point(point)) => self.agree(Some(point.clone()), round.answers),
            Some(BackupContent::Obstacle(why)) => {
                self.plan = None;
                NextStep::Wait(format!("all founders are empty, but {why}"))
            }
        }
    }

    /// The members that may have data, each with the reason.
    fn obstacles(&self, answers: &[PeerAnswer]) -> Vec<String> {
        let mut obstacles = Vec::new();
        for url in self.urls_to_ask() {
            // The other URLs of a founder need not work.
            let founder = self.settings.founders.iter().find(|(_, urls)| urls.contains(&url));
            let is_meant = |report: &MemberReport| match founder {
                Some((name, urls)) => report.name == *name && report.urls == *urls,
                None => report.urls.contains(&url),
            };
            if !empty(answers).any(|(report, ..)| is_meant(report)) {
                let answer = answers.iter().find(|answer| answer.place == url && !answer.is_of_service);
                let name = founder.map_or(String::new(), |(name, _)| format!("{name} at "));
                obstacles
                    .push(format!("{name}{url} {}", answer.map_or("was not asked yet".to_owned(), describe)));
            }
        }
        let Some(service) = &self.settings.service else { return obstacles };
        let mut has_own_address = false;
        for answer in answers.iter().filter(|answer| answer.is_of_service) {
            match answer.holds() {
                Some(Holding::Nothing { id, .. }) if *id == self.notes.id => has_own_address = true,
                Some(Holding::Nothing { founders, .. }) => {
                    let is_rival =
                        !founders.is_empty() && !self.founder_urls().any(|url| founders.contains(url));
                    obstacles.extend(
                        is_rival.then(|| format!("{} has other founders in --initial-cluster", answer.place)),
                    );
                }
                _ => obstacles.push(format!("{} of the service {}", answer.place, describe(answer))),
            }
        }
        // Otherwise the list of addresses is too old to be complete.
        if !has_own_address && obstacles.is_empty() && !self.holds_removed {
            obstacles.push(format!("{service} does not lead to this member yet"));
        }
        obstacles
    }

    fn agree(&mut self, point: Option<String>, answers: &[PeerAnswer]) -> NextStep {
        let (mut founders, mut plans) = (Vec::new(), Vec::new());
        for (name, urls) in &self.settings.founders {
            let other = empty(answers).find(|(report, ..)| report.name == *name && report.urls == *urls);
            let (id, plan) = match other {
                Some((_, id, plan)) if *name != self.settings.name => (id, plan.cloned()),
                _ => (self.notes.id, self.plan.clone()),
            };
            founders.push(ListedMember { id, name: name.clone(), urls: urls.clone(), is_learner: false });
            plans.push((name, plan));
        }
        let plan = FoundingPlan { founders, token: self.settings.token.clone(), point };
        if self.plan.as_ref() != Some(&plan) {
            self.plan = Some(plan);
            return NextStep::Repeat;
        }
        let Some((name, other)) = plans.into_iter().find(|(_, other)| other.as_ref() != Some(&plan)) else {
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

fn describe(answer: &PeerAnswer) -> String {
    let report = match &answer.report {
        Ok(report) => report,
        Err(why) => return format!("does not answer ({why})"),
    };
    match &report.holds {
        Holding::Nothing { .. } => format!("leads to {} with the URL {}", report.name, report.urls.join(",")),
        Holding::Unopened => "is a member that has not opened or received its data yet".to_owned(),
        Holding::Removed => "has the data of a removed member".to_owned(),
        Holding::Member(view) => {
            format!("belongs to cluster {:x}, which has none of the URLs in --initial-cluster", view.cluster)
        }
    }
}
