//! Single decisions in situations that the simulation lacks: contradicting flags, other clusters, and backups.

use std::time::Duration;

use super::replica::Replica;
use super::{SERVICE, name, settings, url};
use crate::cluster::auto::majority::{MajorityVerdict, without_leader};
use crate::cluster::auto::report::{Holding, Leadership, ListedMember, MemberReport, PeerAnswer};
use crate::cluster::auto::{Applicant, ApplicantSettings, AutoNotes, BackupContent, NextStep, SurveyRound};

fn empty(id: u64, settings: ApplicantSettings) -> Applicant {
    Applicant::new(settings, AutoNotes { id, ..AutoNotes::default() }, false)
}

fn answer(report: MemberReport) -> PeerAnswer {
    PeerAnswer { place: report.urls[0].clone(), is_of_service: report.service.is_some(), report: Ok(report) }
}

fn decide(applicant: &mut Applicant, answers: &[PeerAnswer], backup: &BackupContent) -> NextStep {
    applicant.decide(&SurveyRound {
        answers,
        backup: Some(backup),
        now: Duration::from_secs(60),
        spare_id: 99,
    })
}

/// The step of the first member, after all have seen each other several times.
fn settle(mut members: Vec<(Applicant, BackupContent)>) -> NextStep {
    let round = |_| {
        let answers: Vec<_> = members.iter().map(|(member, _)| answer(member.report())).collect();
        members
            .iter_mut()
            .rev()
            .map(|(member, backup)| decide(member, &answers, backup))
            .collect::<Vec<_>>()
            .pop()
    };
    (0..3).filter_map(round).collect::<Vec<_>>().pop().expect("there are members")
}

fn assert_waits(step: &NextStep, text: &str) {
    assert!(matches!(step, NextStep::Wait(reason) if reason.contains(text)), "{step:?}");
}

/// The answer of a member that has founded a cluster alone.
fn lone_cluster(host: usize, id: u64) -> PeerAnswer {
    let founders = [(name(host), vec![url(host)])].into();
    let step = settle(vec![(
        empty(id, ApplicantSettings { founders, ..settings(host, 0) }),
        BackupContent::Nothing,
    )]);
    let NextStep::Found(plan) = step else { panic!("{step:?}") };
    let view = Replica::founding(plan, id).view(Leadership::Confirmed(id)).expect("it is a member");
    answer(MemberReport {
        name: name(host),
        urls: vec![url(host)],
        service: None,
        holds: Holding::Member(view),
    })
}

#[test]
fn founders_with_different_flags_or_backups_wait() {
    let point = |text: &str| BackupContent::Point(text.to_owned());
    let with =
        |other, backup| settle(vec![(empty(1, settings(0, 2)), point("1")), (empty(2, other), backup)]);
    assert!(
        matches!(with(settings(1, 2), point("1")), NextStep::Found(plan) if plan.point.as_deref() == Some("1"))
    );
    assert_waits(&with(settings(1, 2), point("2")), "m-1 finds other data in --backup-to");
    assert_waits(&with(settings(1, 2), BackupContent::Nothing), "m-1 finds other data in --backup-to");
    assert_waits(&with(settings(1, 3), point("1")), "m-1 has not agreed");
    let token = "other".to_owned();
    assert_waits(&with(ApplicantSettings { token, ..settings(1, 2) }, point("1")), "--initial-cluster-token");
}

#[test]
fn lone_founders_behind_one_service_wait() {
    let lone = |host: usize| {
        let (founders, service) = ([(name(host), vec![url(host)])].into(), Some(SERVICE.to_owned()));
        (
            empty(host as u64 + 1, ApplicantSettings { founders, service, ..settings(host, 0) }),
            BackupContent::Nothing,
        )
    };
    assert!(matches!(settle(vec![lone(0)]), NextStep::Found(_)));
    assert_waits(&settle(vec![lone(0), lone(1)]), "has other founders");
    assert_waits(&decide(&mut lone(0).0, &[], &BackupContent::Nothing), "does not lead to this member yet");
}

#[test]
fn other_clusters_are_not_joined() {
    let at_old_address = PeerAnswer { place: url(1), ..lone_cluster(4, 7) };
    let step = decide(&mut empty(1, settings(0, 2)), &[at_old_address], &BackupContent::Nothing);
    assert_waits(&step, "has none of the URLs in --initial-cluster");
    let both = [lone_cluster(1, 7), lone_cluster(2, 8)];
    assert_waits(&decide(&mut empty(1, settings(0, 3)), &both, &BackupContent::Nothing), "two clusters");
}

#[test]
fn no_code_is_offered_next_to_another_cluster() {
    let (mut old, new) = (lone_cluster(1, 7), lone_cluster(0, 8));
    let Ok(MemberReport { holds: Holding::Member(view), .. }) = &mut old.report else { panic!("{old:?}") };
    view.leader = Leadership::Absent;
    view.members.push(ListedMember { id: 5, ..new.view().expect("a member").members[0].clone() });
    let cluster = view.cluster;
    let offers_code = |answers: &[PeerAnswer]| match without_leader(cluster, answers) {
        MajorityVerdict::Missing(advice) => advice.contains("--continue-alone=m-1:"),
        other => panic!("{other:?}"),
    };
    assert!(offers_code(std::slice::from_ref(&old)) && !offers_code(&[old, new]));
}

#[test]
fn a_cluster_once_seen_forbids_a_founding() {
    let (mut lone, mut other) = (empty(1, settings(0, 1)), lone_cluster(1, 7));
    if let Ok(MemberReport { holds: Holding::Member(view), .. }) = &mut other.report {
        view.members[0].urls.push(url(0));
    }
    assert!(matches!(decide(&mut lone, &[other], &BackupContent::Nothing), NextStep::Request(..)));
    let restarted = Applicant::new(settings(0, 1), lone.notes().clone(), false);
    assert_waits(&settle(vec![(restarted, BackupContent::Nothing)]), &url(1));
}
