//! The checks of the simulation. They judge by what really happened, and not by what the members report.
//!
//! 1. Members that reach each other serve one history, within ten election timeouts.
//! 2. Only an operator gives up acknowledged writes, and only those that he was shown.
//! 3. Data with writes that the cluster lacks is never deleted automatically.
//! 4. No revision repeats after a force, or after a restore from the backup.
//! 5. A stranger neither joins, nor replaces a member, nor stops a healthy cluster.
//! 6. Every wait names a way out: see `operator`.
//! 7. An ordinary day needs no operator, and no wait before a restart.

use std::collections::BTreeMap;

use super::faults::VICTIM;
use super::replica::{LoggedCommand, Replica};
use super::{Day, HOSTS, SECOND, SimulatedHost, World, url};
use crate::cluster::start::decision::NextStep;
use crate::cluster::start::report::FoundingPlan;

#[derive(Default)]
pub(super) struct Facts {
    /// When each write was made, and whether it was acknowledged.
    writes: Vec<(u64, bool)>,
    /// The write at each revision of an era.
    revisions: BTreeMap<(u64, i64), usize>,
    /// When the operator read each code.
    pub codes: BTreeMap<String, u64>,
    /// He has accepted the loss of the writes until this time.
    accepted_until: u64,
    /// Since when two hosts serve different histories.
    forks: BTreeMap<(usize, usize), u64>,
    /// When the network last lost or misled a question.
    pub disturbed_at: u64,
    /// For each host: the id of its member, the ids that it has given way to, and when.
    gave_way: [Option<(u64, Vec<u64>, u64)>; HOSTS],
}

impl Facts {
    pub fn new_write(&mut self, now: u64) -> usize {
        self.writes.push((now, false));
        self.writes.len() - 1
    }
}

impl World {
    /// Commits the log of a leader.
    pub fn acknowledge(&mut self, host: usize) {
        let open = self.data(host).commit..self.data(host).log.len();
        for place in open.clone() {
            let own = self.data(host);
            own.commit_through(place + 1);
            if let (LoggedCommand::Write(write), key) = (own.log[place].1, (own.truth.era, own.revision)) {
                self.facts.writes[write].1 = true;
                let earlier = self.facts.revisions.insert(key, write).unwrap_or(write);
                assert_eq!(
                    earlier,
                    write,
                    "promise 4: {host} repeats revision {} {}",
                    key.1,
                    self.describe()
                );
            }
        }
        if !open.is_empty() {
            self.save(host);
        }
    }

    pub fn acknowledged_writes(&self, host: usize) -> Vec<usize> {
        let writes = self.hosts[host].volume.data.iter().flat_map(Replica::writes);
        writes.filter(|write| self.facts.writes[*write].1).collect()
    }

    pub fn check_one_history(&mut self) {
        if self.day == Day::Intruders {
            return;
        }
        let serves = |host: &usize| self.hosts[*host].guest.is_none() && self.leader_of(*host).is_some();
        let serving: Vec<_> =
            (0..HOSTS).filter(serves).filter_map(|it| Some((it, self.running(it)?))).collect();
        let mut forks = BTreeMap::new();
        for ((host, own), (at, other)) in
            serving.iter().flat_map(|one| serving.iter().map(move |two| (*one, *two)))
        {
            if own.truth.line == other.truth.line || own.has_same_history(other) || !self.reaches(host, at) {
                continue;
            }
            if self.expects(host, at) {
                let since = self.facts.forks.get(&(host, at)).copied().unwrap_or(self.now);
                let is_recent = self.now - since.max(self.facts.disturbed_at) <= 10 * SECOND;
                assert!(is_recent, "promise 1: {host} and {at} serve two histories {}", self.describe());
                forks.insert((host, at), since);
            }
        }
        if self.facts.forks.is_empty() && !forks.is_empty() {
            self.count("meetings of two histories", 0);
        }
        self.facts.forks = forks;
    }

    /// Whether a running member must take another host for a part of its cluster. A list of founders may be outdated, so
    /// it does not bind another cluster that has a list of its own.
    fn expects(&self, host: usize, at: usize) -> bool {
        let [own, other] = [host, at].map(|it| self.running(it).expect("both run"));
        let flags = |host: usize| &self.hosts[host].process.as_ref().expect("it runs").flags;
        let names =
            |host, named: usize| flags(host).founder_urls().any(|it| *it == url(self.hosts[named].address));
        let is_bound =
            own.cluster == other.cluster || names(at, host) || flags(host).founders == flags(at).founders;
        own.seats.iter().any(|seat| seat.address == self.hosts[at].address) || (names(host, at) && is_bound)
    }

    pub fn check_same_owner(&self, host: usize, leader: usize) {
        let is_same = self.hosts[host].guest.is_some() == self.hosts[leader].guest.is_some();
        assert!(is_same, "promise 5: {host} changes the cluster of {leader} {}", self.describe());
    }

    pub fn check_step(&mut self, host: usize, step: &NextStep) {
        self.check_yield(host);
        let (is_running, notes) = (self.running(host).is_some(), self.process(host).decider.notes.removed);
        let is_member = self.hosts[host].volume.data.as_ref().is_some_and(|own| Some(own.id) != notes);
        match step {
            NextStep::Wait(_) if is_member && !is_running => {
                assert_ne!(self.day, Day::Ordinary, "promise 7: {host} waits {step:?} {}", self.describe());
            }
            NextStep::Serve if !is_running => self.check_place(host),
            NextStep::Found(plan) => self.check_founding(host, plan),
            NextStep::Force(_) => self.check_force(host),
            NextStep::SetAside { .. } => {
                self.count("directories set aside", host);
                let own = self.hosts[host].volume.data.as_ref().expect("the host has data");
                let is_accepted =
                    self.newest_lost_write(host, own).is_none_or(|it| it <= self.facts.accepted_until);
                // A member that was removed long ago may return to a cluster that has begun anew. It keeps its folder.
                let notes = self.hosts[host].volume.notes.as_ref();
                let is_other_cluster = notes.is_some_and(|notes| notes.cluster != Some(own.cluster));
                assert!(
                    is_accepted || is_other_cluster,
                    "promise 2: {host} gives up writes {}",
                    self.describe()
                );
            }
            NextStep::Delete(member) => {
                self.count("folders deleted", host);
                let (_, data) = self.hosts[host]
                    .volume
                    .aside
                    .iter()
                    .find(|it| it.0.member == *member)
                    .expect("it exists");
                assert_eq!(self.newest_lost_write(host, data), None, "promise 3: {host} {}", self.describe());
            }
            _ => {}
        }
    }

    /// The time of the last acknowledged write that no cluster has that this host is about to join.
    fn newest_lost_write(&self, host: usize, data: &Replica) -> Option<u64> {
        let process = self.hosts[host].process.as_ref()?;
        let is_stable = self.hosts.iter().all(|it| it.mounted_at < process.asked_at);
        let leaders = (0..HOSTS).filter_map(|it| self.running(self.leader_of(it)?));
        let joined = leaders.filter(|it| Some(it.cluster) == process.decider.notes.cluster && is_stable);
        let lost_in = |leader: &Replica| {
            let lost = data.writes().filter(|write| leader.writes().all(|it| it != *write));
            lost.map(|write| self.facts.writes[write]).filter(|it| it.1).map(|it| it.0).max()
        };
        joined.map(lost_in).min().flatten()
    }

    /// Silence does not end a yield: the rival must have lost its data, or have yielded, too.
    fn check_yield(&mut self, host: usize) {
        let (now, record) = (self.now, &self.process(host).decider.notes.own);
        let ids =
            record.yielded_to.as_ref().map(|rival| rival.members.iter().map(|it| it.id).collect::<Vec<_>>());
        let (member, is_forced) = (record.member, record.unfinished.is_some());
        let before =
            std::mem::replace(&mut self.facts.gave_way[host], ids.clone().map(|ids| (member, ids, now)));
        match (before, ids) {
            (None, Some(_)) => {
                self.count("yields", host);
                let is_healthy = self.day == Day::Ordinary
                    || (self.day == Day::Strangers && host != VICTIM)
                    || self.production.contains(&host);
                assert!(!is_healthy, "promise 5: {host} yields {}", self.describe());
            }
            (Some((earlier, rivals, since)), None) if earlier == member && !is_forced => {
                let (is_removed, asked_at) =
                    (self.process(host).decider.notes.removed.is_some(), self.process(host).asked_at);
                let line = self.hosts[host].volume.data.as_ref().map(|own| own.truth.line);
                let is_silent_rival = |other: &SimulatedHost| {
                    let is_at_home =
                        |it: &Replica| it.seat(it.id).is_some_and(|seat| seat.address == other.address);
                    other.volume.data.as_ref().is_some_and(|it| {
                        Some(it.truth.line) != line && rivals.contains(&it.id) && is_at_home(it)
                    }) && other
                        .volume
                        .notes
                        .as_ref()
                        .is_none_or(|it| it.own.yielded_to.is_none() && it.removed.is_none())
                        && other.mounted_at < asked_at
                        && other.process.is_none()
                };
                let is_wrong = !is_removed
                    && self.hosts[host].mounted_at < since
                    && self.hosts.iter().any(is_silent_rival);
                assert!(!is_wrong, "promise 1: {host} serves again after silence {}", self.describe());
            }
            _ => {}
        }
    }

    /// A directory serves only at an address that its cluster has had for it, unless the flags name no other member.
    fn check_place(&self, host: usize) {
        let SimulatedHost { volume, address, process, .. } = &self.hosts[host];
        let (Some(own), Some(process)) = (&volume.data, process) else { return };
        let is_single = process.flags.founders.len() == 1 && process.flags.is_founder();
        let is_at_home = own
            .seats
            .iter()
            .chain(&own.remembered)
            .any(|it| it.id == own.id && it.address % HOSTS == address % HOSTS);
        assert!(is_at_home || is_single, "promise 5: {host} serves another's directory {}", self.describe());
    }

    fn check_founding(&mut self, host: usize, plan: &FoundingPlan) {
        self.count("foundings", host);
        let all = || {
            self.hosts
                .iter()
                .filter_map(|it| it.volume.data.as_ref().filter(|data| data.commit > 0).zip(Some(it)))
        };
        let is_founder = |host: &SimulatedHost| plan.founders.iter().any(|it| it.urls == [url(host.address)]);
        let is_first = all().all(|(data, _)| data.cluster != plan.cluster());
        let hides_data = all().any(|(_, it)| is_founder(it) && it.mounted_at + 3 * SECOND < self.now);
        let is_late = self.hosts.iter().any(|it| it.mounted_at + 3 * SECOND >= self.now);
        assert!(
            !is_first || is_late || !hides_data,
            "promise 2: {host} founds over data {}",
            self.describe()
        );
    }

    /// No member of the same history that could be asked has a newer log.
    fn check_force(&mut self, host: usize) {
        self.count("forces", host);
        self.facts.gave_way[host] = None;
        let process = self.hosts[host].process.as_ref().expect("it has decided");
        let Some(code) =
            process.flags.code.as_ref().filter(|_| process.decider.notes.own.unfinished.is_none())
        else {
            return;
        };
        self.facts.accepted_until = self.facts.accepted_until.max(self.facts.codes[code]);
        let own = self.hosts[host].volume.data.as_ref().expect("the host has data");
        for seat in own.seats.iter().filter(|_| self.facts.disturbed_at < process.asked_at) {
            let Some(other) =
                self.host_at(seat.address).filter(|it| self.reaches(host, *it)).map(|it| &self.hosts[it])
            else {
                continue;
            };
            let was_there = other.process.as_ref().is_some_and(|it| {
                it.began.max(other.mounted_at + 3 * SECOND) < process.asked_at
                    && it.decider.notes.removed.is_none()
            });
            let is_newer = other.volume.data.as_ref().is_some_and(|it| {
                it.truth.line == own.truth.line
                    && it.seat(it.id).is_some()
                    && !it.has_damaged_log
                    && it.last_entry() > own.last_entry()
                    && it.written_at < process.asked_at
            });
            assert!(
                !(was_there && is_newer),
                "promise 2: {host} is forced past newer data {}",
                self.describe()
            );
        }
    }
}
