//! Single decisions in situations that the simulation lacks: contradicting flags, other clusters, and backups.

use std::time::Duration;

use super::process::SERVICE;
use super::replica::{Replica, Seat, name};
use super::url;
use crate::cluster::start::decision::{Patience, Questions};
use crate::cluster::start::report::{Holding, Leadership};
use crate::cluster::start::{
    BackupContent, ClusterView, DataState, Decider, Directory, DiskRoom, JoinRequest, ListedMember,
    MemberReport, NextStep, OwnMember, PeerAnswer, StartFlags, StartNotes, StartRound,
};

pub(super) fn founder(host: usize) -> ListedMember {
    ListedMember { name: name(host), urls: vec![url(host)], ..ListedMember::default() }
}

pub(super) fn settings(host: usize, founders: usize) -> StartFlags {
    let founders = (0..founders).map(founder).collect();
    StartFlags { name: name(host), urls: vec![url(host)], founders, ..StartFlags::default() }
}

fn empty(id: u64, flags: StartFlags) -> Decider {
    let mut decider = Decider::new(flags, id);
    decider.notes.id = id;
    decider
}

pub(super) fn answer(report: MemberReport) -> PeerAnswer {
    PeerAnswer { place: report.urls[0].clone(), is_of_service: report.service.is_some(), report: Ok(report) }
}

fn decide(decider: &mut Decider, answers: &[PeerAnswer], backup: &BackupContent) -> NextStep {
    decide_in(&Directory::Empty, decider, answers, backup)
}

pub(super) fn decide_in(
    directory: &Directory,
    decider: &mut Decider,
    answers: &[PeerAnswer],
    backup: &BackupContent,
) -> NextStep {
    decider.decide(&StartRound {
        directory,
        notes: Some(&decider.notes.clone()),
        room: &DiskRoom::default(),
        damage: None,
        answers: Some(answers),
        backup: Some(backup),
        backup_end: Some(Default::default()),
        uptime: Duration::from_secs(60),
        clock: 0,
        random: 99,
    })
}

/// The step of the first member, after all have seen each other several times.
fn settle(mut members: Vec<(Decider, BackupContent)>) -> NextStep {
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
    assert!(matches!(step, NextStep::Wait(reason) if reason.to_string().contains(text)), "{step:?}");
}

/// The answer of a member that has founded a cluster alone.
fn lone_cluster(host: usize, id: u64) -> PeerAnswer {
    let remembered = vec![Seat { id, ..Seat::of(&founder(host)) }];
    let mut data = Replica { cluster: id, id, remembered, ..Replica::default() };
    data.found(&[]);
    let view = ClusterView { leader: Leadership::Confirmed(id), ..data.open_view() };
    answer(MemberReport { name: name(host), urls: vec![url(host)], ..MemberReport::default() }.running(view))
}

#[test]
fn founders_with_different_flags_or_backups_wait() {
    let point = |text: &str| BackupContent::Point(text.to_owned());
    let with =
        |other, backup| settle(vec![(empty(1, settings(0, 2)), point("1")), (empty(2, other), backup)]);
    assert!(
        matches!(with(settings(1, 2), point("1")), NextStep::Found(plan) if plan.point.as_deref() == Some("1"))
    );
    assert_waits(&with(settings(1, 2), point("2")), "m-1 sees different data in --backup-to");
    assert_waits(&with(settings(1, 2), BackupContent::Nothing), "m-1 sees different data in --backup-to");
    assert_waits(&with(settings(1, 3), point("1")), "m-1 has not agreed");
    let token = "other".to_owned();
    assert_waits(&with(StartFlags { token, ..settings(1, 2) }, point("1")), "--initial-cluster-token");
}

#[test]
fn lone_founders_behind_one_service_wait() {
    let lone = |host: usize| {
        let (founders, service) = (vec![founder(host)], Some(SERVICE.to_owned()));
        (
            empty(host as u64 + 1, StartFlags { founders, service, ..settings(host, 0) }),
            BackupContent::Nothing,
        )
    };
    assert!(matches!(settle(vec![lone(0)]), NextStep::Found(_)));
    assert_waits(&settle(vec![lone(0), lone(1)]), "lists different members");
    assert_waits(
        &decide(&mut lone(0).0, &[], &BackupContent::Nothing),
        "does not resolve to this member yet",
    );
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
    let directory =
        Directory::Member(Box::new(OwnMember { view: (**view).clone(), state: DataState::Running }));
    let mut decider = empty(1, settings(1, 2));
    let mut step =
        |answers: &[PeerAnswer]| decide_in(&directory, &mut decider, answers, &BackupContent::Nothing);
    assert!(matches!(step(&[]), NextStep::Ask(_)));
    assert_waits(&step(&[]), "--continue-alone=m-1:");
    assert!(
        matches!(step(&[new]), NextStep::Wait(reason) if !reason.to_string().contains("--continue-alone"))
    );
}

#[test]
fn a_member_with_tls_asks_no_plain_url() {
    let view = lone_cluster(0, 7).view().expect("a member").clone();
    let directory = Directory::Member(Box::new(OwnMember { view, state: DataState::Running }));
    let mut decider = empty(1, StartFlags { needs_tls: true, ..settings(0, 2) });
    decider.add_callers([url(3), "https://caller:1".to_owned()]);
    let step = decide_in(&directory, &mut decider, &[], &BackupContent::Nothing);
    assert!(matches!(&step, NextStep::Ask(asked) if asked.urls.iter().eq(["https://caller:1"])), "{step:?}");
}

#[test]
fn only_a_member_that_was_always_alone_awaits_the_founders() {
    let awaited = |begun: &[u64]| {
        let view = lone_cluster(0, 7).view().expect("a member").clone();
        let view = ClusterView { begun: begun.to_vec(), ..view };
        let directory = Directory::Member(Box::new(OwnMember { view, state: DataState::Closed }));
        match decide_in(&directory, &mut empty(1, settings(0, 3)), &[], &BackupContent::Nothing) {
            NextStep::Ask(Questions { urls, patience: Patience::Restart(awaited), .. }) => &awaited & &urls,
            step => panic!("{step:?}"),
        }
    };
    assert_eq!(awaited(&[]), [url(1), url(2)].into());
    // The cluster has shrunk to this member, or has continued with it alone.
    assert_eq!(awaited(&[8, 9]), [].into());
}

#[test]
fn notes_of_an_earlier_release_are_read() {
    let text = r#"{"id":5,"removed":4,"cluster":3,"seen":["http://a:1"],"founded":null}"#;
    let notes: StartNotes = serde_json::from_str(text).expect("they are valid");
    assert_eq!((notes.id, notes.removed, notes.own.lineage), (5, Some(4), None));
}

#[test]
fn a_cluster_once_seen_forbids_a_founding() {
    let (mut lone, mut other) = (empty(1, settings(0, 1)), lone_cluster(1, 7));
    if let Ok(MemberReport { holds: Holding::Member(view), .. }) = &mut other.report {
        view.members.push(ListedMember { id: 5, ..founder(0) });
    }
    assert!(matches!(decide(&mut lone, &[other], &BackupContent::Nothing), NextStep::Request(..)));
    let mut restarted = empty(2, settings(0, 1));
    restarted.notes = lone.notes;
    assert_waits(&settle(vec![(restarted, BackupContent::Nothing)]), &url(1));
}

#[test]
fn a_joining_member_removes_a_silent_learner_but_no_standby() {
    let step = |are_standbys: &[bool]| {
        let mut led = lone_cluster(0, 7);
        let Ok(MemberReport { holds: Holding::Member(view), .. }) = &mut led.report else {
            panic!("{led:?}")
        };
        view.takes_learner = false;
        for (host, is_standby) in (2..).zip(are_standbys.iter().copied()) {
            view.members.push(ListedMember {
                id: host as u64,
                is_learner: true,
                is_standby,
                ..founder(host)
            });
        }
        decide(&mut empty(1, settings(1, 1)), &[led], &BackupContent::Nothing)
    };
    assert!(matches!(step(&[true, false]), NextStep::Request(_, JoinRequest::Remove(3))));
    assert_waits(&step(&[true]), "the standby m-2 occupies the only learner slot");
}

#[test]
fn only_a_standby_has_its_field() {
    let text = r#"{"id":0,"name":"m-0","urls":["http://h0:1"],"is_learner":false}"#;
    assert_eq!(serde_json::to_string(&founder(0)).expect("it is plain data"), text);
    assert_eq!(serde_json::from_str::<ListedMember>(text).expect("it is valid"), founder(0));
}
