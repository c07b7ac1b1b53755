//! A seeded simulation of the real decision, in the shape of a StatefulSet. Directories are lost, processes restart,
//! links are cut, names lead to other hosts, and the size changes, between any two steps of a member.
//!
//! `DECKLOG_AUTO_RUNS` and `DECKLOG_AUTO_SEED` set the number of runs and the first seed.

mod members;
mod replica;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::majority::MajorityVerdict;
use super::report::{Holding, MemberReport, PeerAnswer};
use super::{Applicant, ApplicantSettings, AutoNotes, BackupContent, NextStep, SurveyRound, recovery_code};
use crate::base::ids::MemberId;
use crate::state::command::MemberChange;
use crate::state::members::size;
use crate::wire::log::member_change::Kind as Change;
use replica::{LoggedCommand, Replica};

const HOSTS: usize = 5;
const DEFAULT_RUNS: u64 = 40;
/// With this many runs, each counted event must have happened.
const RUNS_FOR_COVERAGE: u64 = 1000;
const STEP: Duration = Duration::from_millis(20);
const STEPS_WITH_FAULTS: u32 = 3000;
/// A cluster that is not complete after this many quiet steps never will be.
const QUIET_STEPS: u32 = 8000;
const SERVICE: &str = "http://service:1";

#[derive(Default)]
enum HostProcess {
    #[default]
    Stopped,
    Applying(Box<Applying>),
    Follower,
    Leader,
}

/// Each question, the decision, and its execution are steps of their own.
struct Applying {
    applicant: Applicant,
    began: Duration,
    /// The hosts that this round has yet to ask, and whether they are asked as addresses of the service.
    open: Vec<(usize, bool)>,
    answers: Vec<PeerAnswer>,
    decided: Option<NextStep>,
}

#[derive(Default)]
struct SimulatedHost {
    process: HostProcess,
    notes: Option<AutoNotes>,
    data: Option<Replica>,
}

struct SimulatedCluster {
    random: SmallRng,
    now: Duration,
    hosts: [SimulatedHost; HOSTS],
    /// The hosts that exist. The others keep their directories.
    replicas: usize,
    /// The size that the operator is changing to.
    target: usize,
    has_service: bool,
    /// `--initial-cluster` always names only the first host.
    has_lone_founder: bool,
    has_faults: bool,
    cuts: BTreeSet<(usize, usize)>,
    /// The state after the last acknowledged entry, of the cluster that was founded last.
    acknowledged: Option<Replica>,
    coverage: BTreeMap<&'static str, u64>,
}

fn name(host: usize) -> String {
    format!("m-{host}")
}

fn url(host: usize) -> String {
    format!("http://m-{host}:1")
}

fn settings(host: usize, founders: usize) -> ApplicantSettings {
    ApplicantSettings {
        name: name(host),
        urls: vec![url(host)],
        founders: (0..founders).map(|founder| (name(founder), vec![url(founder)])).collect(),
        token: String::new(),
        service: None,
        patience: 100 * STEP,
    }
}

#[test]
fn one_cluster_keeps_its_writes_and_becomes_complete() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("DECKLOG_AUTO_SEED").unwrap_or_else(rand::random);
    let runs = number("DECKLOG_AUTO_RUNS").unwrap_or(DEFAULT_RUNS);
    let mut coverage = BTreeMap::new();
    for seed in (0..runs).map(|run| first.wrapping_add(run)) {
        let run = std::panic::catch_unwind(|| SimulatedCluster::new(seed).run());
        let counts = run.unwrap_or_else(|_printed| panic!("DECKLOG_AUTO_RUNS=1 DECKLOG_AUTO_SEED={seed}"));
        counts.into_iter().for_each(|(event, count)| *coverage.entry(event).or_insert(0) += count);
    }
    let summary = format!("DECKLOG_AUTO_RUNS={runs} DECKLOG_AUTO_SEED={first}: {coverage:?}\n");
    std::io::stderr().write_all(summary.as_bytes()).expect("stderr is open");
    assert!(runs < RUNS_FOR_COVERAGE || coverage.len() == 10, "some events never happened");
}

impl SimulatedCluster {
    fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let (replicas, has_lone_founder) =
            ([1, 3, 3, 5][random.random_range(0..4)], random.random_ratio(1, 3));
        Self {
            has_service: has_lone_founder || random.random(),
            random,
            now: Duration::ZERO,
            hosts: Default::default(),
            replicas,
            target: replicas,
            has_lone_founder,
            has_faults: true,
            cuts: BTreeSet::new(),
            acknowledged: None,
            coverage: BTreeMap::new(),
        }
    }

    fn run(mut self) -> BTreeMap<&'static str, u64> {
        let (steps_per_fault, spares_majority) =
            (self.random.random_range(8..120), self.random.random_ratio(2, 3));
        for _ in 0..STEPS_WITH_FAULTS {
            if self.random.random_ratio(1, steps_per_fault) {
                self.inject_fault(spares_majority);
            }
            self.step();
        }
        self.has_faults = false;
        self.cuts.clear();
        if self.recovers() {
            self.count("runs without a lost majority");
        } else {
            assert!(!self.majority_survives(None), "a majority has its data, but {}", self.describe());
            self.follow_advice();
            self.empty_obsolete_directories();
            assert!(self.recovers(), "the operator has followed the advice, but {}", self.describe());
        }
        self.coverage
    }

    fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    fn new_id(&mut self) -> u64 {
        self.random.random_range(1..=u64::MAX)
    }

    fn reaches(&self, one: usize, other: usize) -> bool {
        one == other || !self.cuts.contains(&(one.min(other), one.max(other)))
    }

    fn inject_fault(&mut self, spares_majority: bool) {
        let (host, other) = (self.random.random_range(0..HOSTS), self.random.random_range(0..HOSTS));
        match self.random.random_range(0..12) {
            0..=2 if !spares_majority || self.majority_survives(Some(host)) => {
                self.hosts[host] = SimulatedHost::default()
            }
            3 | 4 => self.hosts[host].process = HostProcess::Stopped,
            5 => self.hosts.iter_mut().for_each(|host| host.process = HostProcess::Stopped),
            6 => self.cuts.extend([(host.min(other), host.max(other))]),
            7 => self.cuts.extend((0..HOSTS).map(|other| (host.min(other), host.max(other)))),
            8 | 9 => self.cuts.clear(),
            10 | 11 if self.acknowledged.is_some() => self.target = [1, 3, 5][self.random.random_range(0..3)],
            _ => {}
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        let host = self.random.random_range(0..self.replicas);
        match std::mem::take(&mut self.hosts[host].process) {
            HostProcess::Stopped if self.random.random_ratio(1, 8) => self.start(host),
            HostProcess::Stopped => {}
            HostProcess::Applying(applying) => self.step_applicant(host, applying),
            running => {
                self.hosts[host].process = running;
                self.step_member(host);
                self.resize(host);
            }
        }
    }

    /// Like the chart: hosts are added after the size is stored, and dropped after their members are removed.
    fn resize(&mut self, host: usize) {
        let Some(own) = self.running(host).filter(|_| self.leader_of(host) == Some(host)) else { return };
        let (members, target) = (own.list(), u32::try_from(self.target).expect("a small size"));
        if !own.may_change() {
            return;
        }
        if own.members.wanted_size() != Some(target) {
            if size::check(&members, target).is_ok() {
                self.data(host).append(LoggedCommand::Change(size::change_to(Some(target))));
            }
            return;
        }
        let is_needed = |host| members.iter().any(|it| !it.is_learner && it.peer_ur_ls == [url(host)]);
        if self.replicas != self.target && !(self.target..HOSTS).any(is_needed) {
            self.count(if self.target > self.replicas { "growths" } else { "shrinks" });
            self.replicas = self.target;
            self.hosts[self.target..].iter_mut().for_each(|host| host.process = HostProcess::Stopped);
        }
    }

    fn start(&mut self, host: usize) {
        let SimulatedHost { notes, data, .. } = &self.hosts[host];
        let (notes, member) = (notes.clone(), data.as_ref().map(|data| data.id));
        if member.is_some() && notes.as_ref().and_then(|notes| notes.removed) != member {
            self.hosts[host].process = HostProcess::Follower;
            return;
        }
        let notes = notes.unwrap_or_else(|| AutoNotes { id: self.new_id(), ..AutoNotes::default() });
        self.hosts[host].notes = Some(notes.clone());
        let founders = if self.has_lone_founder { 1 } else { self.replicas };
        let service = self.has_service.then(|| SERVICE.to_owned());
        let applicant = Applicant::new(
            ApplicantSettings { service, ..settings(host, founders) },
            notes,
            member.is_some(),
        );
        let decided = Some(NextStep::Repeat);
        let applying =
            Applying { applicant, began: self.now, open: Vec::new(), answers: Vec::new(), decided };
        self.hosts[host].process = HostProcess::Applying(Box::new(applying));
    }

    fn step_applicant(&mut self, host: usize, mut applying: Box<Applying>) {
        let Applying { applicant, began, open, answers, decided } = &mut *applying;
        if let Some(step) = decided.take() {
            if self.carry_out(host, step) {
                self.hosts[host].process = HostProcess::Follower;
                return;
            }
            let urls = applicant.urls_to_ask();
            open.extend((0..HOSTS).filter(|other| urls.contains(&url(*other))).map(|other| (other, false)));
            open.extend((0..self.replicas).filter(|_| self.has_service).map(|other| (other, true)));
        } else if open.is_empty() {
            let (backup, now, spare_id) = (Some(&BackupContent::Nothing), self.now - *began, self.new_id());
            *decided = Some(applicant.decide(&SurveyRound { answers, backup, now, spare_id }));
            self.hosts[host].notes = Some(applicant.notes().clone());
            answers.clear();
        } else {
            let (other, is_of_service) = open.swap_remove(self.random.random_range(0..open.len()));
            let is_stale = self.has_faults && !is_of_service && self.random.random_ratio(1, 30);
            let reached = if is_stale { self.random.random_range(0..HOSTS) } else { other };
            let report =
                if reached == host { Ok(applicant.report()) } else { self.ask(host, reached).report };
            answers.push(PeerAnswer { place: url(other), is_of_service, report });
        }
        self.hosts[host].process = HostProcess::Applying(applying);
    }

    fn ask(&self, from: usize, host: usize) -> PeerAnswer {
        let report = match (&self.hosts[host].process, self.running(host)) {
            _ if !self.reaches(from, host) => Err("cut off".to_owned()),
            (HostProcess::Applying(applying), _) => Ok(applying.applicant.report()),
            (_, Some(own)) => Ok(MemberReport {
                name: name(host),
                urls: vec![url(host)],
                service: self.has_service.then(|| SERVICE.to_owned()),
                holds: own.view(self.leadership(host)).map_or(Holding::Unopened, Holding::Member),
            }),
            (_, None) => Err("stopped".to_owned()),
        };
        PeerAnswer { place: url(host), is_of_service: false, report }
    }

    /// Returns whether the host has become a member.
    fn carry_out(&mut self, host: usize, step: NextStep) -> bool {
        let id = self.hosts[host].notes.as_ref().expect("the notes are stored first").id;
        let data = match step {
            NextStep::Found(plan) => Replica::founding(plan, id),
            NextStep::Enter(view) => Replica::joining(view.cluster, id, &view.members),
            NextStep::Request(view, change) => {
                self.request(host, view.cluster, view.leader, change);
                return false;
            }
            NextStep::ReadBackup | NextStep::Repeat | NextStep::Wait(_) => return false,
        };
        if data.founded.is_some()
            && self.acknowledged.as_ref().is_none_or(|last| last.cluster != data.cluster)
        {
            assert_eq!(self.survivors().len(), 0, "a second cluster was founded: {}", self.describe());
            self.acknowledged = Some(data.clone());
            self.count("foundings");
        }
        if self.hosts[host].data.replace(data).is_some() {
            self.count("directories set aside");
        }
        true
    }

    fn acknowledge(&mut self, leader: usize) {
        let own = self.data(leader).clone();
        let last = self.acknowledged.as_ref().expect("a cluster was founded");
        assert_eq!(own.cluster, last.cluster, "two clusters acknowledge writes");
        assert!(own.log.starts_with(&last.log[..last.commit]), "an acknowledged write is lost");
        self.acknowledged = Some(own);
        self.count("commits");
    }

    /// The voters of the last cluster that have their data, with their hosts.
    fn survivors(&self) -> Vec<(usize, &Replica)> {
        let Some(last) = &self.acknowledged else { return Vec::new() };
        let all =
            self.hosts.iter().enumerate().filter_map(|(number, host)| Some((number, host.data.as_ref()?)));
        let is_voter =
            |data: &Replica| data.cluster == last.cluster && last.members.voters().contains(&data.id);
        all.filter(|(_, data)| is_voter(data) && data.commit > 0).collect()
    }

    /// Whether a majority has its directory without this host. A member that has not applied the last change still
    /// needs a majority of the voters before it, and a removed one may have stopped.
    fn majority_survives(&self, without: Option<usize>) -> bool {
        let Some(last) = &self.acknowledged else { return true };
        let hosts = || self.hosts.iter().enumerate().filter(|(host, _)| Some(*host) != without);
        let id =
            |host: &SimulatedHost| host.data.as_ref().map(|it| it.id).or(host.notes.as_ref().map(|it| it.id));
        let ids = hosts().filter_map(|(_, host)| id(host));
        let ids = ids.filter(|id| !last.members.is_removed(MemberId(*id))).collect();
        let survivors: Vec<_> =
            self.survivors().into_iter().filter(|(host, _)| Some(*host) != without).collect();
        !survivors.is_empty()
            && last.is_majority(&ids)
            && survivors.iter().all(|(_, it)| it.is_majority(&ids))
    }

    /// An obsolete directory may show only now, when a growth starts its host again.
    fn recovers(&mut self) -> bool {
        self.becomes_complete() || (self.empty_obsolete_directories() && self.becomes_complete())
    }

    fn becomes_complete(&mut self) -> bool {
        (0..QUIET_STEPS).any(|_| {
            self.step();
            let is_complete = |host| {
                let voters = |own: &Replica| own.is_voter() && own.members.voters().len() == self.target;
                self.running(host).is_some_and(voters) && self.leader_of(host).is_some()
            };
            self.replicas == self.target && (0..self.target).all(is_complete)
        })
    }

    /// A host that was dropped before it learned of its removal keeps that member, also after all data was lost and
    /// another cluster was founded. Only an operator may give that data up. Returns whether there was any.
    fn empty_obsolete_directories(&mut self) -> bool {
        let cluster = self.acknowledged.as_ref().map(|last| last.cluster);
        let is_obsolete = |host: &usize| self.running(*host).is_some_and(|own| Some(own.cluster) != cluster);
        let obsolete: Vec<_> = (0..HOSTS).filter(is_obsolete).collect();
        obsolete.iter().for_each(|host| self.hosts[*host] = SimulatedHost::default());
        !obsolete.is_empty()
    }

    /// Starts the member that the log names with its code. If it names none, all data is given up.
    fn follow_advice(&mut self) {
        let advice: Vec<_> = self.survivors().iter().map(|(host, _)| self.verdict(*host)).collect();
        let has_code = |host: &usize| {
            let Some(own) = self.running(*host) else { return false };
            let code = recovery_code(&name(*host), own.cluster, own.id, own.last_entry());
            advice
                .iter()
                .any(|advice| matches!(advice, MajorityVerdict::Missing(text) if text.contains(&code)))
        };
        let Some(host) = (0..HOSTS).find(has_code) else {
            assert!(advice.is_empty(), "no log names a survivor: {}", self.describe());
            self.count("losses of all data");
            self.hosts = Default::default();
            return;
        };
        self.count("recoveries from a lost majority");
        let own = self.data(host);
        let removal = Some(Change::Remove(own.id));
        for (_, command) in &mut own.log[own.commit..] {
            if matches!(command, LoggedCommand::Change(change) if change.kind == removal) {
                *command = LoggedCommand::Write(0);
            }
        }
        own.commit_through(own.log.len());
        own.term += 1;
        let others = own.members.list().into_iter().filter(|other| other.id != own.id);
        for kind in [Change::Promote(own.id)]
            .into_iter()
            .chain(others.map(|other| Change::Remove(other.id)))
            .collect::<Vec<_>>()
        {
            own.append(LoggedCommand::Change(MemberChange { kind: Some(kind), max_learners: None }));
        }
        own.commit_through(own.log.len());
        assert!(own.members.contains(MemberId(own.id)), "the named member was removed");
        self.acknowledged = Some(own.clone());
        self.hosts[host].process = HostProcess::Follower;
    }

    fn describe(&self) -> String {
        let host = |host: usize| match (&self.hosts[host].process, self.running(host)) {
            (HostProcess::Applying(applying), _) => format!("\n{host}: {:?}", applying.applicant.notes()),
            (_, Some(own)) => {
                let members: Vec<_> =
                    own.list().into_iter().map(|it| (it.id, it.name, it.is_learner)).collect();
                let (leader, log) = (self.leadership(host), (own.last_entry(), own.commit));
                format!("\n{host}: {} of {}, {leader:?}, log {log:?}, {members:?}", own.id, own.cluster)
            }
            (_, None) => format!("\n{host}: stopped"),
        };
        format!(
            "{} of {} hosts exist:{}",
            self.replicas,
            self.target,
            (0..HOSTS).map(host).collect::<String>()
        )
    }
}
