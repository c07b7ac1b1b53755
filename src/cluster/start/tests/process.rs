//! A simulated process. Like `server/startup`, it only reads for the decision, and carries its steps out.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::Rng;

use super::replica::{Replica, STANDBY, Seat, Truth, name, number_in};
use super::{HOSTS, SECOND, SPARE, SimulatedHost, TICK, World, url};
use crate::cluster::start::decision::{Decider, NextStep, Questions};
use crate::cluster::start::history::Force;
use crate::cluster::start::inputs::{
    AsideFolder, BackupContent, DataState, Directory, DiskRoom, OwnMember, StartFlags, StartRound,
};
use crate::cluster::start::report::{ClusterView, ListedMember, MemberReport, PeerAnswer};

pub(super) const SERVICE: &str = "http://service:1";

pub(super) struct SimulatedProcess {
    pub decider: Decider,
    pub flags: StartFlags,
    pub report: MemberReport,
    pub began: u64,
    /// When its last survey began.
    pub asked_at: u64,
    pub is_running: bool,
    /// The host whose raft messages it follows.
    pub leader: Option<usize>,
    pub callers: BTreeSet<String>,
    /// The last line in its log.
    pub reason: Option<String>,
    pub is_examined: bool,
    /// The step that it carries out, and when that ends.
    pub step: NextStep,
    busy_until: u64,
    /// The addresses that it has yet to ask, and whether as those of the service.
    open: Vec<(usize, bool)>,
    answers: Vec<PeerAnswer>,
    backup: Option<BackupContent>,
    seconds: u64,
}

impl World {
    pub fn process(&mut self, host: usize) -> &mut SimulatedProcess {
        self.hosts[host].process.as_mut().expect("the host has a process")
    }

    pub fn stop(&mut self, host: usize) {
        self.hosts[host].process = None;
    }

    pub fn name_of(&self, host: usize) -> usize {
        if self.has_standby && host == SPARE {
            return STANDBY;
        }
        if self.hosts[host].guest.is_some_and(|guest| !guest.has_same_name) { 100 + host } else { host }
    }

    fn flags(&self, host: usize) -> StartFlags {
        let seat =
            |host: usize, name| Seat { id: 0, address: self.hosts[host].address, name, is_learner: false };
        let (own, guest) = (seat(host, Some(self.name_of(host))).listed(), self.hosts[host].guest);
        let (founders, token) = match (&self.hosts[host].setup, guest) {
            (Some(setup), _) => (setup.founders.clone(), setup.token),
            (None, Some(guest)) => (Vec::new(), if guest.has_same_token { "production" } else { "test" }),
            (None, None) => {
                ((0..if self.has_lone_founder { 1 } else { self.replicas }).collect(), "production")
            }
        };
        let founders = founders.into_iter().map(|it| seat(it, Some(it)).listed());
        StartFlags {
            name: name(self.name_of(host)),
            urls: own.urls.clone(),
            founders: if guest.is_some() { vec![own] } else { founders.collect() },
            token: token.to_owned(),
            service: (self.has_service && guest.is_none()).then(|| SERVICE.to_owned()),
            is_standby: self.name_of(host) == STANDBY && self.code.is_none(),
            code: self.code.clone(),
            resume: self.hosts[host].resume,
            patience: Duration::from_secs(10),
            ..StartFlags::default()
        }
    }

    fn start(&mut self, host: usize) {
        let flags = self.flags(host);
        self.print(host, format_args!("starts"));
        self.hosts[host].process = Some(Box::new(SimulatedProcess {
            decider: Decider::new(flags.clone(), self.new_id()),
            report: MemberReport {
                name: flags.name.clone(),
                urls: flags.urls.clone(),
                ..MemberReport::default()
            },
            flags,
            began: self.now,
            asked_at: self.now,
            is_running: false,
            leader: None,
            callers: BTreeSet::new(),
            reason: None,
            is_examined: false,
            step: NextStep::Repeat,
            busy_until: 0,
            open: Vec::new(),
            answers: Vec::new(),
            backup: None,
            seconds: 0,
        }));
    }

    pub fn step_process(&mut self, host: usize) {
        let Some(process) = &self.hosts[host].process else {
            let exists = host < self.replicas
                || self.name_of(host) == STANDBY
                || self.hosts[host].guest.is_some()
                || self.hosts[host].setup.is_some();
            if exists && self.now >= self.hosts[host].down_until && self.random.random_ratio(1, 4) {
                self.start(host);
            }
            return;
        };
        if self.now < process.busy_until {
            return;
        }
        while !self.process(host).open.is_empty() {
            self.ask_next(host);
            if self.random.random_ratio(1, 4) {
                return;
            }
        }
        let step = std::mem::replace(&mut self.process(host).step, NextStep::Repeat);
        let answers =
            matches!(step, NextStep::Ask(_)).then(|| std::mem::take(&mut self.process(host).answers));
        self.finish(host, step);
        if answers.is_some() || self.is_due(host) {
            self.decide(host, answers.as_deref());
        }
    }

    fn is_due(&mut self, host: usize) -> bool {
        let Some(own) = self.running(host) else {
            return self.hosts[host].process.as_ref().is_some_and(|it| it.step == NextStep::Repeat);
        };
        let is_settled =
            self.leader_of(host).is_some() && own.seats.iter().all(|it| self.link(host, it).is_some());
        let settled = is_settled.then_some(own.seats.len());
        let (now, process) = (self.now, self.process(host));
        (process.seconds, process.busy_until) = (process.seconds + 1, now + SECOND);
        process.reason.take_if(|_| is_settled);
        process.decider.add_callers(std::mem::take(&mut process.callers));
        process.seconds > 1 && process.decider.is_due(process.seconds - 1, settled)
    }

    fn directory(&self, host: usize) -> Directory {
        let Some(data) = &self.hosts[host].volume.data else { return Directory::Empty };
        let (view, state) = match self.running_view(host) {
            Some(view) => (view, DataState::Running),
            None if self.hosts[host].process.as_ref().is_some_and(|it| it.is_examined) => {
                let is_alone = data.voters().eq([data.id]) && data.commit == data.log.len();
                (ClusterView { is_alone, ..data.open_view() }, DataState::Examined)
            }
            None => (data.closed_view(), DataState::Closed),
        };
        Directory::Member(Box::new(OwnMember { view, state }))
    }

    fn decide(&mut self, host: usize, answers: Option<&[PeerAnswer]>) {
        let (directory, random, clock) = (self.directory(host), self.new_id(), self.clock(host));
        let (backup_end, now, is_full) =
            (Some(self.backup_end(host)), self.now, self.random.random_ratio(1, 6));
        let SimulatedHost { process: Some(process), volume, .. } = &mut self.hosts[host] else { return };
        let aside = volume.aside.iter().map(|(folder, _)| folder.clone()).collect();
        let backup = if answers.is_some() { process.backup.take() } else { None };
        process.decider.add_callers(std::mem::take(&mut process.callers));
        let step = process.decider.decide(&StartRound {
            directory: &directory,
            notes: volume.notes.as_ref(),
            room: &DiskRoom { bytes: (is_full && self.has_faults).then_some(0), aside },
            damage: None,
            answers,
            backup: backup.as_ref(),
            backup_end,
            uptime: Duration::from_millis(now - process.began),
            clock,
            random,
        });
        self.store_and_publish(host);
        self.check_step(host, &step);
        self.begin(host, step);
    }

    fn store_and_publish(&mut self, host: usize) {
        let process = self.process(host);
        process.report = process.decider.report();
        self.hosts[host].volume.notes = Some(self.process(host).decider.notes.clone());
    }

    fn begin(&mut self, host: usize, step: NextStep) {
        let (now, is_running) = (self.now, self.process(host).is_running);
        let opening =
            if self.random.random_ratio(1, 4) { self.random.random_range(0..6 * SECOND) } else { TICK };
        let time = match &step {
            NextStep::Ask(Questions { urls, asks_service, .. }) => {
                let asks_service = *asks_service && self.process(host).flags.service.is_some();
                let of_service =
                    self.hosts[..self.replicas].iter().filter(|_| asks_service).map(|it| (it.address, true));
                let open =
                    urls.iter().filter_map(|url| Some((number_in(url)?, false))).chain(of_service).collect();
                (self.process(host).open, self.process(host).asked_at) = (open, now);
                0
            }
            NextStep::Wait(wait) => {
                let reason = wait.to_string();
                if self.process(host).reason.replace(reason.clone()).is_none_or(|it| it != reason) {
                    self.print(host, format_args!("{reason}"));
                }
                SECOND
            }
            NextStep::Stop if is_running => return self.stop(host),
            NextStep::Serve | NextStep::Repeat if is_running => SECOND,
            NextStep::Serve | NextStep::Examine | NextStep::Force(_) | NextStep::Found(_) => opening,
            _ => 2 * TICK,
        };
        let process = self.process(host);
        process
            .reason
            .take_if(|_| !matches!(step, NextStep::Ask(_) | NextStep::Wait(_) | NextStep::ReadBackup));
        (process.step, process.busy_until) = (step, now + time);
    }

    fn ask_next(&mut self, from: usize) {
        let count = self.process(from).open.len();
        let place = self.random.random_range(0..count);
        let (address, is_of_service) = self.process(from).open.swap_remove(place);
        let mut reached = self.host_at(address);
        // A name leads to another host.
        if self.has_faults && !is_of_service && self.random.random_ratio(1, 100) {
            reached = Some(self.random.random_range(0..HOSTS));
            self.facts.disturbed_at = self.now;
        }
        let reached = reached.filter(|host| self.reaches(from, *host) && self.hosts[*host].process.is_some());
        let report = reached.ok_or_else(String::new).map(|host| {
            let mut report = self.process(host).report.clone();
            if let Some(view) = self.running_view(host) {
                report = report.running(view);
            }
            if let NextStep::Ask(Questions { caller: Some(caller), .. }) = &self.process(from).step {
                let caller = caller.clone();
                self.process(host).callers.insert(caller);
            }
            report
        });
        self.process(from).answers.push(PeerAnswer { place: url(address), is_of_service, report });
    }

    fn finish(&mut self, host: usize, step: NextStep) {
        match step {
            NextStep::Serve if !self.process(host).is_running => self.open(host),
            NextStep::Examine => {
                self.read_log(host);
                self.process(host).is_examined = true;
            }
            NextStep::ReadBackup => self.process(host).backup = Some(self.read_backup(host)),
            NextStep::Found(plan) => {
                self.create_member(host, plan.cluster(), &plan.founders);
                let data = self.restore(host, plan.point.as_deref());
                self.data(host).found(&data);
                self.open(host);
            }
            NextStep::Enter(view) => {
                self.create_member(host, view.cluster, &view.members);
                self.open(host);
            }
            NextStep::Request(view, request) => self.request(host, &view, request),
            NextStep::Force(force) => self.force(host, force),
            NextStep::SetAside { covered_by } => {
                self.process(host).is_examined = false;
                let volume = &mut self.hosts[host].volume;
                let data = volume.data.take().expect("the host has data");
                volume.aside.push((AsideFolder { member: data.id, covered_by }, data));
            }
            NextStep::Delete(member) => self.hosts[host].volume.aside.retain(|(it, _)| it.member != member),
            NextStep::Serve | NextStep::Ask(_) | NextStep::Wait(_) | NextStep::Repeat | NextStep::Stop => {}
            other => panic!("these flags and directories do not lead to {other:?}"),
        }
    }

    fn create_member(&mut self, host: usize, cluster: u64, members: &[ListedMember]) {
        let is_of_guest = self.hosts[host].guest.is_some();
        self.hosts[host].volume.data = Some(Replica {
            cluster,
            id: self.process(host).decider.notes.id,
            incarnation: self.new_id(),
            remembered: members.iter().map(Seat::of).collect(),
            written_at: self.now,
            truth: Truth { is_of_guest, era: cluster, line: cluster, replaces: Vec::new() },
            ..Replica::default()
        });
    }

    /// The process may end after it has noted the force.
    fn force(&mut self, host: usize, force: Force) {
        let (view, clock, id) = (self.data(host).open_view(), self.clock(host), force.id);
        let revision = self.process(host).decider.notes.own.begin_force(force, &view, clock);
        self.store_and_publish(host);
        if self.random.random_ratio(1, 10) {
            return self.stop(host);
        }
        let (address, replaces) = (self.hosts[host].address, self.timelines_of(host));
        let data = self.data(host);
        data.force(id, address, revision);
        (data.truth.line, data.truth.replaces) = (id, replaces);
        self.process(host).decider.notes.own.unfinished = None;
        self.open(host);
    }

    fn open(&mut self, host: usize) {
        assert!(!self.data(host).has_damaged_log, "{host} may vote twice {}", self.describe());
        let view = self.data(host).closed_view();
        self.process(host).decider.begin_to_run(view);
        self.read_log(host);
        self.process(host).is_running = true;
        self.print(
            host,
            format_args!("runs {:?}", self.running(host).filter(|_| self.prints).map(Replica::describe)),
        );
    }

    /// Opening a log touches its files.
    fn read_log(&mut self, host: usize) {
        let offset = self.hosts[host].clock_offset;
        let write = self.data(host).last_write(offset);
        self.data(host).written_at = self.now;
        self.process(host).decider.notes.own.note_last_write(write);
        self.store_and_publish(host);
    }
}
