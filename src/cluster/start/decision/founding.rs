//! The rules while no cluster answers. Silence never founds one.
//!
//! A founder that sees only empty members publishes a plan with the ids of all founders. It founds when a later round
//! shows that plan at every founder. After that it publishes no other plan. So two plans cannot both be carried out,
//! unless all directories that have carried out the first one are lost.

use super::applicant::{Meaning, meaning, urls_to_ask};
use super::facts::Facts;
use super::verdict::{Change, Verdict};
use super::{LISTENING_TIME, NextStep};
use crate::cluster::start::history::Lineage;
use crate::cluster::start::inputs::BackupContent;
use crate::cluster::start::report::{
    FoundingPlan, Holding, ListedMember, MemberReport, PeerAnswer, Standing,
};
use crate::cluster::start::waits::Wait;

pub(super) fn without_cluster(facts: &Facts<'_>) -> Verdict {
    let obstacles = obstacles(facts, facts.answers);
    let found =
        if obstacles.is_empty() { "all other members are empty".to_owned() } else { obstacles.join("; ") };
    let is_listening = facts.flags.founders.len() == 1 && facts.round.uptime < LISTENING_TIME;
    let wait = match facts.round.backup {
        _ if facts.notes.removed.is_some() => Wait::Removed(found),
        _ if !facts.flags.is_founder() => Wait::NoFounder(found),
        _ if !obstacles.is_empty() => Wait::MayHaveData(found),
        _ if is_listening => return NextStep::Repeat.into(),
        None => return NextStep::ReadBackup.into(),
        Some(BackupContent::Nothing) if facts.flags.expects_data => Wait::ExpectsData,
        Some(BackupContent::Nothing) if facts.notes.has_begun_restore() => Wait::InterruptedRestore,
        Some(BackupContent::Nothing) => return agree(facts, None),
        Some(BackupContent::Point(point)) => return agree(facts, Some(point.clone())),
        Some(BackupContent::Obstacle(why)) => Wait::CannotFound(why.clone()),
    };
    NextStep::Wait(wait).after([Change::Plan(None)])
}

/// The members that may have data, each with the reason.
fn obstacles(facts: &Facts<'_>, answers: &[PeerAnswer]) -> Vec<String> {
    let mut obstacles = Vec::new();
    for url in urls_to_ask(facts) {
        // The other URLs of a founder need not work.
        let founder = facts.flags.founders.iter().find(|founder| founder.urls.contains(&url));
        let is_meant = |report: &MemberReport| match founder {
            Some(founder) => report.name == founder.name && report.urls == founder.urls,
            None => report.urls.contains(&url),
        };
        if !empty(answers).any(|(report, ..)| is_meant(report)) {
            let answer = answers.iter().find(|answer| answer.place == url && !answer.is_of_service);
            let found =
                answer.map_or("has not been contacted yet".to_owned(), |answer| describe(facts, answer));
            obstacles.push(match founder {
                Some(founder) => format!("{} at {url} {found}", founder.name),
                None => format!(
                    "{url} {found} (this member discovered that URL, which is not in its flags; to forget it, \
                     restart this member with an empty data directory)"
                ),
            });
        }
    }
    let Some(service) = &facts.flags.service else { return obstacles };
    let mut has_own_address = false;
    for answer in answers.iter().filter(|answer| answer.is_of_service) {
        match answer.holds() {
            Some(Holding::Nothing { id, .. }) if *id == facts.notes.id => has_own_address = true,
            Some(Holding::Nothing { founders, .. }) => {
                let is_rival =
                    !founders.is_empty() && !facts.flags.founder_urls().any(|url| founders.contains(url));
                obstacles.extend(
                    is_rival
                        .then(|| format!("{} lists different members in --initial-cluster", answer.place)),
                );
            }
            _ => obstacles.push(format!("{} (a service address) {}", answer.place, describe(facts, answer))),
        }
    }
    // Otherwise the list of addresses is too old to be complete.
    if !has_own_address && obstacles.is_empty() && facts.notes.removed.is_none() {
        obstacles.push(format!("{service} does not resolve to this member yet"));
    }
    obstacles
}

fn agree(facts: &Facts<'_>, point: Option<String>) -> Verdict {
    let (mut founders, mut plans) = (Vec::new(), Vec::new());
    for ListedMember { name, urls, .. } in &facts.flags.founders {
        let other = empty(facts.answers).find(|(report, ..)| report.name == *name && report.urls == *urls);
        let (id, plan) = match other {
            Some((_, id, plan)) if *name != facts.flags.name => (id, plan.cloned()),
            _ => (facts.notes.id, facts.memory.plan.clone()),
        };
        founders.push(ListedMember { id, name: name.clone(), urls: urls.clone(), ..ListedMember::default() });
        plans.push((name, plan));
    }
    let plan = FoundingPlan { founders, token: facts.flags.token.clone(), point };
    if facts.memory.plan.as_ref() != Some(&plan) {
        return NextStep::Repeat.after([Change::Plan(Some(plan))]);
    }
    let Some((name, other)) = plans.into_iter().find(|(_, other)| other.as_ref() != Some(&plan)) else {
        let (token, founders) = (Some(plan.token.clone()), plan.founders.clone());
        let lineage = Lineage { token, began: facts.round.clock, founders, forces: Vec::new() };
        return NextStep::Found(plan.clone())
            .after([Change::BecomeMember(Some(lineage)), Change::Founded(plan)]);
    };
    let list = |plan: &FoundingPlan| plan.founders.iter().map(|it| it.urls.clone()).collect::<Vec<_>>();
    let why = match other {
        Some(other) if list(&other) != list(&plan) => {
            "has a different --initial-cluster; use the same value on all members"
        }
        Some(other) if other.token != plan.token => {
            "has a different --initial-cluster-token; use the same value on all members"
        }
        Some(other) if other.point != plan.point => {
            "sees different data in --backup-to; use the same backup on all members"
        }
        _ => "has not agreed to bootstrap yet; if this persists, check its log",
    };
    Wait::CannotFound(format!("{name} {why}")).into()
}

fn describe(facts: &Facts<'_>, answer: &PeerAnswer) -> String {
    let report = match &answer.report {
        Ok(report) => report,
        Err(why) => return format!("does not respond ({why})"),
    };
    let waits = matches!(report.standing, Standing::Misplaced | Standing::Yielded(_));
    let meaning = report.data().map(|view| (view.cluster, meaning(facts, answer, (report, view))));
    match (&report.holds, meaning) {
        (Holding::Nothing { .. }, _) => {
            format!("reaches {}, whose URL is {}", report.name, report.urls.join(","))
        }
        (Holding::Removed, _) => "has the data of a removed member".to_owned(),
        _ if report.may_force => "has the data and is about to continue alone, so wait for it".to_owned(),
        _ if waits => "has data and is waiting for an operator (see its log)".to_owned(),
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
            "is {:?} of cluster {cluster:x}, which lists some of the initial members (to join that cluster, add \
             this URL to --initial-cluster; to bootstrap a new one, use a different --initial-cluster-token)",
            report.name
        ),
        _ => "is a member that has not opened or received its data yet".to_owned(),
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
